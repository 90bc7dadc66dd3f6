// Package waljetsql is waljet for database/sql: it publishes events in a [sql.Tx], and gives one to each handler. It
// works with the drivers of pgx, lib/pq and bun, and imports none of them.
//
// The code that sqlc generates for "database/sql" takes that transaction, as in queries.WithTx(tx). With [Adapt],
// handlers get the transaction of a library such as GORM, ent, bun or sqlx.
package waljetsql

import (
	"context"
	"database/sql"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"

	"example.com/waljet"
	"example.com/waljet/internal/adapter"
)

// After so many connections were closed because the pool may not keep them, the worker warns.
const mostClosedAsIdle = 100

// Database lets a worker take its transactions from db. For the package waljettest, db may be nil.
//
// Call db.SetMaxIdleConns with at least the worker's Concurrency. By default, database/sql keeps only two connections,
// and opens the others again and again. Do not call it if db comes from pgx's stdlib.OpenDBFromPool, because that pool
// keeps the connections.
//
// A [sql.Tx] does not show the worker its statements. So the worker cannot refuse what a handler writes after it has
// sent the text "ROLLBACK", and it does not notice a goroutine that is still using tx when the handler returns.
func Database(db *sql.DB) waljet.Database[*sql.Tx] {
	return Adapt(db, Adapter[*sql.Tx]{
		Begin: func(ctx context.Context) (*sql.Conn, *sql.Tx, error) {
			conn, err := db.Conn(ctx)
			if err != nil {
				return nil, nil, err
			}
			tx, err := conn.BeginTx(ctx, nil)
			return conn, tx, err
		},
		Unwrap: func(tx *sql.Tx) *sql.Tx { return tx },
	})
}

// An Adapter describes a library on top of database/sql, whose transactions have the type Tx.
//
// If Tx has the methods "Commit() error" and "Rollback() error", the worker ends the transaction with those, so that
// the library's hooks run.
type Adapter[Tx any] struct {
	// Begin takes a connection from the pool, and begins a transaction on it with ctx. If only the second step fails,
	// Begin returns the connection together with the error. The worker closes the connection.
	Begin func(ctx context.Context) (*sql.Conn, Tx, error)

	// Unwrap returns the transaction of database/sql that is inside tx, or nil if tx is no transaction.
	Unwrap func(tx Tx) *sql.Tx
}

// Adapt is like [Database], but handlers get the transactions of another library. db is the pool of that library.
func Adapt[Tx any](db *sql.DB, library Adapter[Tx]) waljet.Database[Tx] {
	if library.Begin == nil || library.Unwrap == nil {
		panic("waljetsql.Adapt: the Adapter needs both Begin and Unwrap")
	}
	return &database[Tx]{db: db, library: library}
}

type database[Tx any] struct {
	db      *sql.DB
	library Adapter[Tx]

	hasCheckedDriver atomic.Bool
	keepsIdle        atomic.Bool
	warnAboutIdle    sync.Once
}

func (d *database[Tx]) Begin(ctx context.Context, plan adapter.Plan) (adapter.Transaction[Tx], error) {
	if d.db == nil {
		return nil, adapter.ErrNoPool
	}
	// This failure says nothing about the idle connections.
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if !d.hasCheckedDriver.Load() {
		if err := checkDriver(ctx, d.db); err != nil {
			return nil, err
		}
		d.hasCheckedDriver.Store(true)
	}
	d.watchIdleConnections(plan.Log)
	// Some drivers go on waiting for a dead connection when ctx has ended.
	keepIdle := context.AfterFunc(ctx, func() { discardIdle(d.db) })
	defer func() {
		if ctx.Err() == nil {
			keepIdle()
		}
	}()
	return begin(ctx, d.db, d.library, plan)
}

func (d *database[Tx]) watchIdleConnections(log *slog.Logger) {
	stats := d.db.Stats()
	// On top of a pool of pgx, db keeps no connection on purpose: "closing" one gives it back to that pool.
	if stats.Idle > 0 {
		d.keepsIdle.Store(true)
	}
	if d.keepsIdle.Load() && stats.MaxIdleClosed > mostClosedAsIdle {
		d.warnAboutIdle.Do(func() {
			log.Warn("the pool closes and opens connections again and again, which is slow; call db.SetMaxIdleConns " +
				"with at least the worker's Concurrency, or with 0 if db comes from stdlib.OpenDBFromPool")
		})
	}
}

func (d *database[Tx]) Lend(tx Tx, _ *slog.Logger) (Tx, func() error) {
	return tx, func() error {
		// A statement fails without a word of the server if the handler has ended tx, or has left rows open.
		if err := d.Statements(tx).Exec(context.Background(), "SELECT"); err != nil && adapter.SQLState(err) == "" {
			return explain(err)
		}
		return nil
	}
}

// Share asks the server whether the guard is still there. After the text "ROLLBACK", tx would not notice that its
// transaction has ended, and the later events of the group would commit their writes without a claim.
func (d *database[Tx]) Share(tx Tx, _ *slog.Logger) (Tx, func() error) {
	return tx, func() error {
		err := d.Statements(tx).Exec(context.Background(), "MOVE 0 IN waljet_guard")
		if err != nil && adapter.SQLState(err) == "" {
			return explain(err)
		}
		return adapter.ExplainGuard(err)
	}
}

func (d *database[Tx]) Statements(tx Tx) adapter.Statements {
	return statements{d.library.Unwrap(tx)}
}

func (d *database[Tx]) Pool() (size, inUse int) {
	if d.db == nil {
		return 0, 0
	}
	stats := d.db.Stats()
	return stats.MaxOpenConnections, stats.InUse
}

// explain names the handler's mistake for which the driver has refused a statement on a good connection.
func explain(err error) error {
	if errors.Is(err, sql.ErrTxDone) {
		return adapter.ErrEnded
	}
	return adapter.ErrUnfinished
}

var errNoTransaction = &waljet.InvalidError{
	Err: errors.New("the *sql.Tx is nil; pass the transaction that changes your data, and not the pool of an ORM"),
}

type statements struct{ tx *sql.Tx }

func (s statements) Exec(ctx context.Context, query string, args ...any) error {
	if s.tx == nil {
		return errNoTransaction
	}
	_, err := s.tx.ExecContext(ctx, query, args...)
	return err
}

func (s statements) Text(ctx context.Context, query string, args ...any) (text string, err error) {
	if s.tx == nil {
		return "", errNoTransaction
	}
	err = s.tx.QueryRowContext(ctx, query, args...).Scan(&text)
	return text, err
}
