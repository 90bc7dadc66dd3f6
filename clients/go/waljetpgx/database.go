// Package waljetpgx is waljet for pgx v5: it publishes events in a [pgx.Tx], and gives one to each handler.
//
// The code that sqlc generates for "pgx/v5" takes that transaction, as in queries.WithTx(tx).
package waljetpgx

import (
	"context"
	"log/slog"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"example.com/waljet"
	"example.com/waljet/internal/adapter"
)

// Database lets a worker take its transactions from pool. For the package waljettest, pool may be nil.
//
// Give the pool at least as many connections as the worker's Concurrency, and a ConnectTimeout. Without one, a
// connection that hangs while it is opened keeps its place in the pool for two minutes.
func Database(pool *pgxpool.Pool) waljet.Database[pgx.Tx] {
	return database{pool}
}

type database struct{ pool *pgxpool.Pool }

func (d database) Begin(ctx context.Context, plan adapter.Plan) (adapter.Transaction[pgx.Tx], error) {
	if d.pool == nil {
		return nil, adapter.ErrNoPool
	}
	// This failure says nothing about the idle connections.
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	conn, err := d.pool.Acquire(ctx)
	if err != nil {
		d.discardIdleAfter(ctx, err)
		return nil, err
	}
	inner, err := conn.BeginTx(ctx, pgx.TxOptions{BeginQuery: "BEGIN;" + plan.First, CommitQuery: plan.Last + ";COMMIT"})
	if err != nil {
		discard(conn)
		d.discardIdleAfter(ctx, err)
		return nil, err
	}
	t := &transaction{ctx: ctx, conn: conn, inner: inner, loan: newLoan(inner, plan.Log)}
	t.keepConn = context.AfterFunc(ctx, func() { discard(conn) })
	return t, nil
}

// discardIdleAfter does so if a connection was dead. They lead to the same server, and each could hang for 10 s.
func (d database) discardIdleAfter(ctx context.Context, err error) {
	if adapter.EndsConnection(err) {
		for _, idle := range d.pool.AcquireAllIdle(ctx) {
			discard(idle)
		}
	}
}

func (database) Lend(tx pgx.Tx, log *slog.Logger) (pgx.Tx, func() error) {
	loan := newLoan(tx, log)
	return &lentTx{Tx: tx, loan: loan}, loan.end
}

func (d database) Share(tx pgx.Tx, log *slog.Logger) (pgx.Tx, func() error) {
	return d.Lend(tx, log)
}

func (database) Statements(tx pgx.Tx) adapter.Statements {
	return statements{tx}
}

func (d database) Pool() (size, inUse int) {
	if d.pool == nil {
		return 0, 0
	}
	stat := d.pool.Stat()
	return int(stat.MaxConns()), int(stat.AcquiredConns())
}

// discard frees the connection's place in the pool at once. It closes only the socket, since a handler may still be
// using the rest.
func discard(conn *pgxpool.Conn) {
	_ = conn.Hijack().PgConn().Conn().Close()
}

type transaction struct {
	ctx   context.Context
	conn  *pgxpool.Conn
	inner pgx.Tx
	loan  *loan
	// keepConn returns false if the end of ctx has discarded the connection.
	keepConn func() bool
}

func (t *transaction) Tx() pgx.Tx {
	return &lentTx{Tx: t.inner, loan: t.loan}
}

func (t *transaction) Commit() error {
	if mistake := t.loan.end(); mistake != nil {
		t.Rollback(nil)
		return mistake
	}
	defer t.release()
	err := t.inner.Commit(t.ctx)
	if err != nil && adapter.EndsConnection(err) {
		return &adapter.LostError{Err: err}
	}
	return err
}

func (t *transaction) Rollback(error) (isLost bool) {
	state := t.loan.end()
	if state == adapter.ErrUnfinished || t.loan.conn.IsClosed() {
		t.Discard()
		_, isLost = state.(*adapter.LostError)
		return isLost
	}
	defer t.release()
	return t.inner.Rollback(t.ctx) != nil
}

func (t *transaction) Discard() {
	if t.keepConn() {
		discard(t.conn)
	}
}

func (t *transaction) release() {
	// The pool would keep the place of a broken connection while pgx tries to say goodbye to the server.
	if t.loan.conn.IsClosed() {
		t.Discard()
	} else if t.keepConn() {
		t.conn.Release()
	}
}

type statements struct{ tx pgx.Tx }

func (s statements) Exec(ctx context.Context, sql string, args ...any) error {
	_, err := s.tx.Exec(ctx, sql, args...)
	return err
}

func (s statements) Text(ctx context.Context, sql string, args ...any) (text string, err error) {
	err = s.tx.QueryRow(ctx, sql, args...).Scan(&text)
	return text, err
}
