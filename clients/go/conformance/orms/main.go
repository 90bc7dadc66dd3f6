// Shop runs the worker of the conformance suite with an ORM, through the adapters of docs/workers/frameworks/go-orms.md.
//
//	orms gorm | ent | bun | sqlx
package main

import (
	"context"
	"database/sql"
	"os"

	"entgo.io/ent/dialect"
	entsql "entgo.io/ent/dialect/sql"
	_ "github.com/jackc/pgx/v5/stdlib"
	"github.com/jmoiron/sqlx"
	_ "github.com/lib/pq"
	"github.com/uptrace/bun"
	"github.com/uptrace/bun/dialect/pgdialect"
	"github.com/uptrace/bun/driver/pgdriver"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"

	"example.com/waljet/conformance/worker"
	"shop/ent"
	"shop/withbun"
	"shop/withgorm"
	"shop/withsqlx"
)

func main() {
	url := os.Getenv("DATABASE_URL")
	// The suite's servers have no TLS, and its PgBouncer may be too old for prepared statements.
	withoutTLS := url + "?sslmode=disable"
	forPgx := url + "?default_query_exec_mode=exec"
	switch os.Args[1] {
	case "gorm":
		worker.Run(withGorm(sized(sql.Open("pgx", forPgx))))
	case "ent":
		worker.Run(withEnt(sized(sql.Open("pgx", forPgx))))
	case "bun":
		worker.Run(withBun(sized(openPgdriver(withoutTLS), nil)))
	case "sqlx":
		worker.Run(withSqlx(sized(sql.Open("postgres", withoutTLS))))
	}
}

func openPgdriver(url string) *sql.DB {
	return sql.OpenDB(pgdriver.NewConnector(pgdriver.WithDSN(url)))
}

func sized(pool *sql.DB, err error) *sql.DB {
	worker.Check(err)
	pool.SetMaxIdleConns(worker.Concurrency())
	return pool
}

func withGorm(pool *sql.DB) worker.Library[*gorm.DB] {
	// The worker has to wait for its database by itself.
	config := &gorm.Config{DisableAutomaticPing: true, Logger: logger.Discard}
	db, err := gorm.Open(postgres.New(postgres.Config{Conn: pool}), config)
	worker.Check(err)
	database, err := withgorm.Database(db)
	worker.Check(err)
	return worker.Library[*gorm.DB]{
		Database: database,
		Exec:     execWith(withgorm.SQLTx),
		End: endWith(withgorm.SQLTx, func(tx *gorm.DB) error { return tx.Commit().Error },
			func(tx *gorm.DB) error { return tx.Rollback().Error }),
		Insert: func(ctx context.Context, tx *gorm.DB, effect worker.Effect) error {
			return tx.WithContext(ctx).Table("effect").Create(&effect).Error
		},
	}
}

func withEnt(pool *sql.DB) worker.Library[*ent.Tx] {
	client := ent.NewClient(ent.Driver(entsql.OpenDB(dialect.Postgres, pool)))
	return worker.Library[*ent.Tx]{
		Database: ent.Database(client, pool),
		Exec:     execWith((*ent.Tx).SQLTx),
		End:      endWith((*ent.Tx).SQLTx, (*ent.Tx).Commit, (*ent.Tx).Rollback),
		Insert: func(ctx context.Context, tx *ent.Tx, effect worker.Effect) error {
			return tx.Client().Effect.Create().SetID(effect.EventID).SetConsumer(effect.Consumer).SetWorker(effect.Worker).
				SetAttempt(effect.Attempt).SetBatch(effect.Batch).SetNillableSeen(effect.Seen).Exec(ctx)
		},
	}
}

func withBun(pool *sql.DB) worker.Library[bun.Tx] {
	unwrap := func(tx bun.Tx) *sql.Tx { return tx.Tx }
	return worker.Library[bun.Tx]{
		Database: withbun.Database(bun.NewDB(pool, pgdialect.New())),
		Exec:     execWith(unwrap),
		End:      endWith(unwrap, bun.Tx.Commit, bun.Tx.Rollback),
		Insert: func(ctx context.Context, tx bun.Tx, effect worker.Effect) error {
			// The worker's role may not read the table, so nothing can be returned.
			_, err := tx.NewInsert().Model(&effect).ModelTableExpr("effect").Returning("NULL").Exec(ctx)
			return err
		},
	}
}

func withSqlx(pool *sql.DB) worker.Library[*sqlx.Tx] {
	unwrap := func(tx *sqlx.Tx) *sql.Tx { return tx.Tx }
	return worker.Library[*sqlx.Tx]{
		Database: withsqlx.Database(sqlx.NewDb(pool, "postgres")),
		Exec:     execWith(unwrap),
		End:      endWith(unwrap, (*sqlx.Tx).Commit, (*sqlx.Tx).Rollback),
		Insert: func(ctx context.Context, tx *sqlx.Tx, effect worker.Effect) error {
			_, err := tx.NamedExecContext(ctx, `INSERT INTO effect (consumer, event_id, worker, attempt, batch, seen)
				VALUES (:consumer, :eventid, :worker, :attempt, :batch, :seen)`, effect)
			return err
		},
	}
}

// execWith goes around the ORM, since each has other placeholders than the suite's statements.
func execWith[Tx any](unwrap func(Tx) *sql.Tx) func(context.Context, Tx, string, ...any) error {
	return func(ctx context.Context, tx Tx, statement string, args ...any) error {
		_, err := unwrap(tx).ExecContext(ctx, statement, args...)
		return err
	}
}

func endWith[Tx any](unwrap func(Tx) *sql.Tx, commit, rollback func(Tx) error) func(context.Context, Tx, string) error {
	return func(ctx context.Context, tx Tx, deed string) error {
		if deed == "commit" {
			return commit(tx)
		}
		if os.Getenv("WORKER_ROLLBACK_AS_TEXT") != "" {
			return execWith(unwrap)(ctx, tx, "ROLLBACK")
		}
		return rollback(tx)
	}
}
