package waljet_test

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"

	"example.com/waljet"
	"example.com/waljet/internal/adapter"
	"example.com/waljet/internal/protocol"
	"example.com/waljet/waljetsql"
)

func openFromPool(t *testing.T) *sql.DB {
	pool := must(pgxpool.New(t.Context(), os.Getenv("DATABASE_URL")))
	t.Cleanup(pool.Close)
	db := stdlib.OpenDBFromPool(pool)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func openSQL(t *testing.T) *sql.DB {
	db := must(sql.Open("pgx", os.Getenv("DATABASE_URL")))
	t.Cleanup(func() { _ = db.Close() })
	return db
}

func TestOnlyAPoolThatReallyClosesConnectionsGetsAdvice(t *testing.T) {
	warnings := func(db *sql.DB) int {
		log := &lines{}
		database := waljetsql.Database(db)
		plan := adapter.Plan{Log: slog.New(slog.NewTextHandler(log, nil))}
		for db.Stats().MaxIdleClosed < 105 {
			var open []adapter.Transaction[*sql.Tx]
			for range 4 {
				open = append(open, must(database.Begin(t.Context(), plan)))
			}
			for _, tx := range open {
				wantEqual(t, tx.Commit(), nil)
			}
		}
		return log.count("SetMaxIdleConns")
	}
	wantEqual(t, []int{warnings(openSQL(t)), warnings(openFromPool(t))}, []int{1, 0})
}

// A wrappedDriver is the driver of pgx behind a wrapper, which changes the errors of statements.
type wrappedDriver struct {
	driver.Connector
	change func(error) error
}

func (d wrappedDriver) Driver() driver.Driver            { return d }
func (d wrappedDriver) Open(string) (driver.Conn, error) { return d.Connect(context.Background()) }

func (d wrappedDriver) Connect(ctx context.Context) (driver.Conn, error) {
	conn, err := d.Connector.Connect(ctx)
	return wrappedConn{conn, d.change}, err
}

type wrappedConn struct {
	driver.Conn
	change func(error) error
}

func (c wrappedConn) ExecContext(ctx context.Context, query string, args []driver.NamedValue) (driver.Result, error) {
	result, err := c.Conn.(driver.ExecerContext).ExecContext(ctx, query, args)
	if err != nil {
		return nil, c.change(err)
	}
	return result, nil
}

// fieldError is like an error of bun's driver.
type fieldError struct{ code string }

func (e fieldError) Error() string          { return "an error of the server" }
func (e fieldError) Field(name byte) string { return map[byte]string{'C': e.code}[name] }

// getError is like an error of an old lib/pq.
type getError struct{ fields fieldError }

func (e getError) Error() string        { return e.fields.Error() }
func (e getError) Get(name byte) string { return e.fields.Field(name) }

func TestADriverGetsAWarningIfItsErrorsCannotBeRead(t *testing.T) {
	warnings := watchWarnings(t)
	begin := func(change func(error) error) error {
		db := sql.OpenDB(wrappedDriver{stdlib.GetConnector(*must(pgx.ParseConfig(os.Getenv("DATABASE_URL")))), change})
		t.Cleanup(func() { _ = db.Close() })
		database := waljetsql.Database(db)
		_, err := database.Begin(t.Context(), adapter.Plan{First: "SELECT 1/0"})
		return err
	}
	err := begin(func(err error) error { return fmt.Errorf("traced: %w", err) })
	wantEqual(t, adapter.SQLState(err), "22012")
	err = begin(func(err error) error { return fieldError{err.(*pgconn.PgError).Code} })
	wantEqual(t, adapter.SQLState(err), "22012")
	err = begin(func(err error) error { return getError{fieldError{err.(*pgconn.PgError).Code}} })
	wantEqual(t, adapter.SQLState(err), "22012")
	wantEqual(t, warnings.count("wrappedDriver"), 0)

	wantError(t, begin(func(err error) error { return errors.New(err.Error()) }), "division by zero")
	wantEqual(t, warnings.count("wrappedDriver"), 1)
}

func TestAnErrorThatHidesAnOutageIsNoAttempt(t *testing.T) {
	db := openSQL(t)
	tx := must(waljetsql.Database(db).Begin(t.Context(), adapter.Plan{}))
	_, err := tx.Tx().Exec("SELECT pg_terminate_backend(pg_backend_pid())")
	wantError(t, err, "57P01")
	// Now no connection can be had.
	wantEqual(t, db.Close(), nil)
	wantEqual(t, tx.Rollback(errors.New("could not write the invoice")), true)
}

// hookedTx is the transaction of a library whose hook refuses each commit.
type hookedTx struct{ *sql.Tx }

func (hookedTx) Commit() error { return errors.New("the hook has refused") }

func TestAnAdapterEndsTransactionsThroughItsLibrary(t *testing.T) {
	db := openSQL(t)
	library := waljetsql.Adapter[hookedTx]{
		Begin: func(ctx context.Context) (*sql.Conn, hookedTx, error) {
			conn := must(db.Conn(ctx))
			return conn, hookedTx{must(conn.BeginTx(ctx, nil))}, nil
		},
		Unwrap: func(tx hookedTx) *sql.Tx { return tx.Tx },
	}
	err := must(waljetsql.Adapt(db, library).Begin(t.Context(), adapter.Plan{})).Commit()
	wantError(t, err, "the hook has refused")
	wantEqual(t, errors.As(err, new(*adapter.LostError)), false)

	library.Unwrap = func(hookedTx) *sql.Tx { return nil }
	worker := waljet.NewWorker("billing", waljetsql.Adapt(db, library))
	waljet.On(worker, "a.b", func(context.Context, anyEvent, hookedTx) error { return nil })
	wantError(t, wantType[*waljet.InvalidError](t, worker.Run(t.Context())), "Begin or Unwrap")
	waitUntil(t, "the pool to have its connections again", func() bool { return db.Stats().InUse == 0 })

	_, err = waljetsql.Publish(t.Context(), nil, waljet.Message{Type: "a.b", AggregateID: "1"})
	wantError(t, wantType[*waljet.InvalidError](t, err), "is nil")
}

func TestAnExplicitAnswerWinsOverALostConnection(t *testing.T) {
	s := newStage(t)
	s.database.losesConnections = true
	s.on("a.reject", func(context.Context) error { return waljet.Reject(errors.New("no")) })
	s.on("a.later", func(context.Context) error { return waljet.RetryLater(0) })
	s.on("a.fail", func(context.Context) error { return errors.New("no") })
	s.start()
	s.give(task("rejected", 0), task("retry_later", 1), task("interrupted", 2))
	for want, answer := range s.answers(3) {
		wantEqual(t, answer.Outcome, protocol.Outcome(want))
	}
}
