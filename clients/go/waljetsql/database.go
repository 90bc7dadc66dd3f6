// Package waljetsql is waljet for database/sql: it publishes events in a [sql.Tx], and gives one to each handler. It
// works with the drivers of lib/pq and of pgx, and imports neither.
//
// The code that sqlc generates for "database/sql" takes that transaction, as in queries.WithTx(tx).
package waljetsql

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"log/slog"
	"sync"

	"example.com/waljet"
	"example.com/waljet/internal/adapter"
)

// After so many connections were closed because the pool may not keep them, the worker warns.
const mostClosedAsIdle = 100

// Database lets a worker take its transactions from db. For the package waljettest, db may be nil.
//
// Call db.SetMaxIdleConns with at least the worker's Concurrency. By default, database/sql keeps only two connections,
// and opens the others again and again.
//
// A [sql.Tx] does not show the worker its statements. So the worker cannot refuse what a handler writes after it has
// sent the text "ROLLBACK", and it does not notice a goroutine that is still using tx when the handler returns.
func Database(db *sql.DB) waljet.Database[*sql.Tx] {
	return &database{db: db}
}

type database struct {
	db            *sql.DB
	warnAboutIdle sync.Once
}

func (d *database) Begin(ctx context.Context, plan adapter.Plan) (adapter.Transaction[*sql.Tx], error) {
	if d.db == nil {
		return nil, adapter.ErrNoPool
	}
	if d.db.Stats().MaxIdleClosed > mostClosedAsIdle {
		d.warnAboutIdle.Do(func() {
			plan.Log.Warn("the pool closes and opens connections again and again, which is slow; " +
				"call db.SetMaxIdleConns with at least the worker's Concurrency")
		})
	}
	conn, err := d.db.Conn(ctx)
	if err != nil {
		return nil, err
	}
	tx, err := conn.BeginTx(ctx, nil)
	if err != nil {
		discard(conn)
		return nil, err
	}
	t := &transaction{ctx: ctx, conn: conn, tx: tx, last: plan.Last}
	// When ctx ends, database/sql rolls back. Close waits for that.
	t.keepConn = context.AfterFunc(ctx, func() { _ = conn.Close() })
	if err := execUnlessEmpty(ctx, tx, plan.First); err != nil {
		t.Discard()
		return nil, err
	}
	return t, nil
}

func (*database) Lend(tx *sql.Tx, _ *slog.Logger) (*sql.Tx, func() error) {
	return tx, func() error {
		// A statement fails without a word of the server if the handler has ended tx, or has left rows open.
		if _, err := tx.Exec("SELECT"); err != nil && adapter.SQLState(err) == "" {
			return explain(err)
		}
		return nil
	}
}

// Share asks the server whether the guard is still there. After the text "ROLLBACK", tx would not notice that its
// transaction has ended, and the later events of the group would commit their writes without a claim.
func (*database) Share(tx *sql.Tx, _ *slog.Logger) (*sql.Tx, func() error) {
	return tx, func() error {
		_, err := tx.Exec("MOVE 0 IN waljet_guard")
		if err != nil && adapter.SQLState(err) == "" {
			return explain(err)
		}
		return adapter.ExplainGuard(err)
	}
}

func (*database) Statements(tx *sql.Tx) adapter.Statements {
	return statements{tx}
}

func (d *database) Pool() (size, inUse int) {
	if d.db == nil {
		return 0, 0
	}
	stats := d.db.Stats()
	return stats.MaxOpenConnections, stats.InUse
}

func discard(conn *sql.Conn) {
	_ = conn.Raw(func(any) error { return driver.ErrBadConn })
}

func execUnlessEmpty(ctx context.Context, tx *sql.Tx, statement string) error {
	if statement == "" {
		return nil
	}
	return statements{tx}.Exec(ctx, statement)
}

// explain names the handler's mistake for which the driver has refused a statement on a good connection.
func explain(err error) error {
	if errors.Is(err, sql.ErrTxDone) {
		return adapter.ErrEnded
	}
	return adapter.ErrUnfinished
}

type transaction struct {
	ctx  context.Context
	conn *sql.Conn
	tx   *sql.Tx
	last string
	// keepConn returns false if the end of ctx is closing the connection.
	keepConn func() bool
}

func (t *transaction) Tx() *sql.Tx { return t.tx }

func (t *transaction) Commit() error {
	if err := execUnlessEmpty(t.ctx, t.tx, t.last); err != nil {
		switch isLost := t.Rollback(); {
		case !adapter.EndsConnection(err):
			return err
		case isLost:
			return &adapter.LostError{Err: err}
		}
		return explain(err)
	}
	defer t.release()
	err := t.tx.Commit()
	if err != nil && adapter.EndsConnection(err) {
		return &adapter.LostError{Err: err}
	}
	return err
}

func (t *transaction) Rollback() (isLost bool) {
	defer t.release()
	err := t.tx.Rollback()
	return err != nil && !errors.Is(err, sql.ErrTxDone)
}

func (t *transaction) Discard() {
	// Raw must not be called while the end of ctx makes another goroutine close the connection.
	if t.keepConn() && !errors.Is(t.tx.Rollback(), sql.ErrTxDone) {
		discard(t.conn)
	}
	t.release()
}

func (t *transaction) release() {
	t.keepConn()
	_ = t.conn.Close()
}

type statements struct{ tx *sql.Tx }

func (s statements) Exec(ctx context.Context, query string, args ...any) error {
	_, err := s.tx.ExecContext(ctx, query, args...)
	return err
}

func (s statements) Text(ctx context.Context, query string, args ...any) (text string, err error) {
	err = s.tx.QueryRowContext(ctx, query, args...).Scan(&text)
	return text, err
}
