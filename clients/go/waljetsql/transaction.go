package waljetsql

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"sync"
	"time"

	"example.com/waljet/internal/adapter"
)

// A database that does not answer a ping in this time has an outage.
const pingPatience = 3 * time.Second

type ender interface {
	Commit() error
	Rollback() error
}

type transaction[Tx any] struct {
	ctx  context.Context
	db   *sql.DB
	conn *sql.Conn
	tx   *sql.Tx
	// lent is tx as the handler's library sees it.
	lent Tx
	last string
	// keepConn returns false if the end of ctx is closing the connection.
	keepConn func() bool
	// abandon lets database/sql roll tx back, if a hook of the library has kept it open. Closing conn waits for that.
	abandon context.CancelFunc
	// closeConn gives conn back to the pool, or cuts it after a revocation.
	closeConn func()
}

func begin[Tx any](ctx context.Context, db *sql.DB, library Adapter[Tx], plan adapter.Plan) (adapter.Transaction[Tx], error) {
	ofTransaction, abandon := context.WithCancel(ctx)
	conn, lent, err := library.Begin(ofTransaction)
	if err == nil && (conn == nil || library.Unwrap(lent) == nil) {
		err = adapter.ErrWrongAdapter
	}
	if err != nil {
		abandon()
		if conn != nil {
			discard(ctx, conn)
		}
		return nil, err
	}
	t := &transaction[Tx]{ctx: ctx, db: db, conn: conn, tx: library.Unwrap(lent), lent: lent, last: plan.Last, abandon: abandon}
	socket := netConnOf(conn)
	t.closeConn = sync.OnceFunc(func() {
		// Nothing else frees a statement that waits for a vanished server, if it has another context or ignores it.
		if socket != nil && errors.Is(context.Cause(ctx), adapter.ErrRevoked) {
			_ = socket.Close()
			discard(context.WithoutCancel(ctx), conn)
		}
		_ = conn.Close()
	})
	// When ctx ends, database/sql rolls back. Close waits for that.
	t.keepConn = context.AfterFunc(ctx, t.closeConn)
	if err := t.execUnlessEmpty(plan.First); err != nil {
		t.Discard()
		return nil, err
	}
	return t, nil
}

func (t *transaction[Tx]) Tx() Tx { return t.lent }

func (t *transaction[Tx]) Commit() error {
	// Afterwards, nobody can tell whether the handler's statement or ours has met the end of the connection.
	socket := socketOf(t.conn)
	if err := t.execUnlessEmpty(t.last); err != nil {
		switch isGone := t.rollBack(); {
		case !adapter.EndsConnection(err):
			return err
		case !isGone:
			return explain(err)
		case t.isOutage(socket, nil):
			return &adapter.LostError{Err: err}
		}
		return adapter.ErrClosed
	}
	defer t.release()
	err := t.ender().Commit()
	// If tx is still open, a hook of the library has refused the commit.
	if err != nil && adapter.EndsConnection(err) && errors.Is(t.tx.Rollback(), sql.ErrTxDone) {
		return &adapter.LostError{Err: err}
	}
	return err
}

func (t *transaction[Tx]) Rollback(cause error) (isLost bool) {
	socket := socketOf(t.conn)
	return t.rollBack() && t.isOutage(socket, cause)
}

func (t *transaction[Tx]) Discard() {
	if t.keepConn() && !errors.Is(t.tx.Rollback(), sql.ErrTxDone) {
		discard(t.ctx, t.conn)
	}
	t.release()
}

// rollBack reports whether the connection is gone.
func (t *transaction[Tx]) rollBack() (isGone bool) {
	defer t.release()
	err := t.ender().Rollback()
	return err != nil && !errors.Is(err, sql.ErrTxDone)
}

// isOutage tells why the connection is gone. Drivers close it when the context of a statement ends, which is the
// handler's own doing. socket is the state in which the handler has left it, and cause is the handler's error.
func (t *transaction[Tx]) isOutage(socket socketState, cause error) bool {
	if socket == socketOpen || showsLoss(cause) {
		return true
	}
	if socket == socketUnknown && (cause == nil || errors.Is(cause, driver.ErrBadConn)) {
		return true
	}
	// The handler may have replaced the error of an outage with its own.
	ctx, cancel := context.WithTimeout(t.ctx, pingPatience)
	defer cancel()
	return t.db.PingContext(ctx) != nil
}

func (t *transaction[Tx]) ender() ender {
	if withHooks, hasMethods := any(t.lent).(ender); hasMethods {
		return withHooks
	}
	return t.tx
}

func (t *transaction[Tx]) execUnlessEmpty(statement string) error {
	if statement == "" {
		return nil
	}
	return statements{t.tx}.Exec(t.ctx, statement)
}

func (t *transaction[Tx]) release() {
	t.keepConn()
	t.abandon()
	t.closeConn()
}
