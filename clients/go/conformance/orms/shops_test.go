package main

// These tests run the shops of docs/workers/frameworks/go-orms.md. clients/conformance/test_go.py provides their database.

import (
	"context"
	"database/sql"
	"errors"
	"os"
	"testing"

	"entgo.io/ent/dialect"
	entsql "entgo.io/ent/dialect/sql"
	"github.com/jmoiron/sqlx"
	"github.com/uptrace/bun"
	"github.com/uptrace/bun/dialect/pgdialect"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"

	"example.com/waljet"
	"example.com/waljet/waljetsql"
	"example.com/waljet/waljettest"
	"shop/ent"
	"shop/withbun"
	"shop/withent"
	"shop/withgorm"
	"shop/withsqlx"
)

const tables = `CREATE TEMP TABLE orders (id text PRIMARY KEY, total integer);
	CREATE TEMP TABLE invoices (id serial, order_id text, total integer)`

var url = os.Getenv("DATABASE_URL")

// bills requires that all writes go through tx, because no other connection sees its tables.
func bills[Tx any](t *testing.T, database waljet.Database[Tx], tx Tx, inner *sql.Tx, billing *waljet.Worker[Tx], place func() error) {
	defer inner.Rollback()
	must(inner.Exec(tables))
	outbox := waljettest.NewOutbox(t, database, tx)
	if err := place(); err != nil {
		t.Fatal(err)
	}
	outbox.Deliver(billing)
	var got string
	query := "SELECT string_agg(concat_ws(' ', o.id, o.total, i.total), ', ') FROM orders o JOIN invoices i ON order_id = o.id"
	if err := inner.QueryRow(query).Scan(&got); err != nil || got != "7 99 99" {
		t.Errorf("got %q and the error %v", got, err)
	}
}

func wantNoTransaction(t *testing.T, tx *sql.Tx) {
	_, err := waljetsql.Publish(t.Context(), tx, waljet.Message{Type: "order.created", AggregateID: "7"})
	if !errors.As(err, new(*waljet.InvalidError)) {
		t.Errorf("got the error %v", err)
	}
}

func TestGorm(t *testing.T) {
	for _, isPrepared := range []bool{false, true} {
		db := must(gorm.Open(postgres.Open(url), &gorm.Config{PrepareStmt: isPrepared}))
		database := must(withgorm.Database(db))
		tx := db.Begin()
		bills(t, database, tx, withgorm.SQLTx(tx), withgorm.NewBilling(database), func() error {
			return withgorm.PlaceOrder(t.Context(), tx, withgorm.Order{ID: "7", Total: 99})
		})
		inWorker(t, database, func(tx *gorm.DB) error {
			// A service's own transaction becomes a savepoint, so its failure does not end the worker's transaction.
			_ = tx.Transaction(func(tx *gorm.DB) error { return tx.Exec("SELECT 1/0").Error })
			return tx.Exec("SELECT 1").Error
		})
		// The adapter has left the service's own db as it was.
		wantNoTransaction(t, withgorm.SQLTx(db))
		if err := db.Exec("SELECT 1").Error; err != nil {
			t.Error(err)
		}
	}
}

func TestEnt(t *testing.T) {
	pool := must(sql.Open("pgx", url))
	client := ent.NewClient(ent.Driver(entsql.OpenDB(dialect.Postgres, pool)), ent.Log(t.Log)).Debug()
	database := ent.Database(client, pool)
	tx := must(client.Tx(t.Context()))
	bills(t, database, tx, tx.SQLTx(), withent.NewBilling(database), func() error {
		return withent.PlaceOrder(t.Context(), tx, "7", 99)
	})
	wantNoTransaction(t, client.SQLTx())

	var hasMutated, hasCommitted bool
	client.Use(func(next ent.Mutator) ent.Mutator {
		return ent.MutateFunc(func(ctx context.Context, m ent.Mutation) (ent.Value, error) {
			hasMutated = m.(*ent.InvoiceMutation).SQLTx() != nil
			return next.Mutate(ctx, m)
		})
	})
	inWorker(t, database, func(tx *ent.Tx) error {
		tx.OnCommit(func(next ent.Committer) ent.Committer { hasCommitted = true; return next })
		must(tx.SQLTx().Exec(tables))
		return tx.Invoice.Create().SetOrderID("7").SetTotal(99).Exec(t.Context())
	})
	if !hasMutated || !hasCommitted {
		t.Errorf("the client's hook has run: %v; the hook for the commit has run: %v", hasMutated, hasCommitted)
	}
}

func TestBun(t *testing.T) {
	db := bun.NewDB(openPgdriver(url), pgdialect.New())
	database := withbun.Database(db)
	tx := must(db.Begin())
	bills(t, database, tx, tx.Tx, withbun.NewBilling(database), func() error {
		return withbun.PlaceOrder(t.Context(), tx, withbun.Order{ID: "7", Total: 99})
	})
}

func TestSqlx(t *testing.T) {
	db := sqlx.MustOpen("postgres", url)
	database := withsqlx.Database(db)
	tx := db.MustBegin()
	bills(t, database, tx, tx.Tx, withsqlx.NewBilling(database), func() error {
		return withsqlx.PlaceOrder(t.Context(), tx, withsqlx.Order{ID: "7", Total: 99})
	})
}

// inWorker runs work in a transaction of the adapter, and commits, as a worker does.
func inWorker[Tx any](t *testing.T, database waljet.Database[Tx], work func(Tx) error) {
	tx := must(withZeroPlan(t.Context(), database.Begin))
	if err := errors.Join(work(tx.Tx()), tx.Commit()); err != nil {
		t.Error(err)
	}
}

// withZeroPlan exists because this module cannot name the type of the plan.
func withZeroPlan[Plan, Result any](ctx context.Context, begin func(context.Context, Plan) (Result, error)) (Result, error) {
	return begin(ctx, *new(Plan))
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
