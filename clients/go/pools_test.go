package waljet_test

import (
	"context"
	"database/sql"
	"log/slog"
	"os"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"example.com/waljet"
	"example.com/waljet/internal/adapter"
	"example.com/waljet/waljetpgx"
	"example.com/waljet/waljetsql"
)

func withBothPools(t *testing.T, withPgx func(*testing.T, waljet.Database[pgx.Tx]), withSQL func(*testing.T, waljet.Database[*sql.Tx])) {
	t.Run("pgx", func(t *testing.T) {
		pool := must(pgxpool.New(t.Context(), os.Getenv("DATABASE_URL")))
		defer pool.Close()
		withPgx(t, waljetpgx.Database(pool))
	})
	t.Run("sql", func(t *testing.T) { withSQL(t, waljetsql.Database(openSQL(t))) })
	t.Run("sql on a pool of pgx", func(t *testing.T) { withSQL(t, waljetsql.Database(openFromPool(t))) })
}

func TestADeclarationLeavesAFormerPrimary(t *testing.T) {
	withBothPools(t, aDeclarationLeavesAFormerPrimary, aDeclarationLeavesAFormerPrimary)
}

// Without its subject the worker gets no task, so no failed claim would discard that connection.
func aDeclarationLeavesAFormerPrimary[Tx any](t *testing.T, database waljet.Database[Tx]) {
	plan := adapter.Plan{First: "SET default_transaction_read_only = on"}
	wantEqual(t, must(database.Begin(t.Context(), plan)).Commit(), nil)

	log := &lines{}
	worker := waljet.NewWorker("example-failover", database, waljet.Logger(slog.New(slog.NewTextHandler(log, nil))))
	waljet.On(worker, "never.sent", func(context.Context, anyEvent, Tx) error { return nil })
	ctx, stop := context.WithCancel(t.Context())
	result := make(chan error)
	go func() { result <- worker.Run(ctx) }()
	waitUntil(t, "a reply or an error", func() bool { return log.count("the dispatcher answers")+log.count("read-only") > 0 })
	stop()
	wantEqual(t, []any{<-result, log.count("read-only")}, []any{nil, 0})
}

func TestTheEndOfItsContextTakesATransactionAway(t *testing.T) {
	withBothPools(t, theEndOfItsContextTakesATransactionAway, theEndOfItsContextTakesATransactionAway)
}

func theEndOfItsContextTakesATransactionAway[Tx any](t *testing.T, database waljet.Database[Tx]) {
	ctx, cancel := context.WithCancel(t.Context())
	tx := must(database.Begin(ctx, adapter.Plan{}))
	cancel()
	waitUntil(t, "the pool to have its place again", func() bool { _, inUse := database.Pool(); return inUse == 0 })
	if database.Statements(tx.Tx()).Exec(t.Context(), "SELECT 1") == nil || tx.Commit() == nil {
		t.Error("the transaction still works")
	}
}

func TestARevocationFreesAStatementWithAnotherContext(t *testing.T) {
	for _, db := range []*sql.DB{openSQL(t), openFromPool(t)} {
		ctx, cancel := context.WithCancelCause(t.Context())
		tx := must(waljetsql.Database(db).Begin(ctx, adapter.Plan{Log: slog.Default()}))
		time.AfterFunc(100*time.Millisecond, func() { cancel(adapter.ErrRevoked) })
		_, _ = tx.Tx().Exec("SET LOCAL client_connection_check_interval = 100")
		if _, err := tx.Tx().Exec("SELECT pg_sleep(120)"); err == nil {
			t.Error("the statement has run to its end")
		}
		tx.Rollback(nil)
		must(db.Exec("SELECT"))
	}
}
