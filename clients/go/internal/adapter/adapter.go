// Package adapter says what a worker needs from a database library. The packages waljetpgx and waljetsql provide it.
package adapter

import (
	"context"
	"log/slog"
)

// A Database opens transactions, which handlers get as Tx.
type Database[Tx any] interface {
	// Begin opens a transaction. When ctx ends before the transaction does, it is rolled back and its connection leaves
	// the pool, also if a handler still has it. If Begin fails, it discards the connection, because that connection
	// may lead to a former primary.
	Begin(ctx context.Context, plan Plan) (Transaction[Tx], error)

	// Lend prepares the transaction of a test for one call of a handler. takeBack reports the handler's mistake.
	Lend(tx Tx, log *slog.Logger) (lent Tx, takeBack func() error)

	// Share is like Lend for one event of a group.
	Share(tx Tx, log *slog.Logger) (lent Tx, takeBack func() error)

	// Statements runs the library's own statements in tx.
	Statements(tx Tx) Statements

	// Pool returns the most connections that the pool opens, or 0 without a limit, and how many are in use.
	Pool() (size, inUse int)
}

// A Plan has the statements that surround the work of a transaction. They have no parameters, so that an adapter can
// send them together with BEGIN and COMMIT. Each may be empty.
type Plan struct {
	First, Last string
	Log         *slog.Logger
}

// A Transaction is ended by one call of Commit, Rollback or Discard.
type Transaction[Tx any] interface {
	Tx() Tx

	// Commit returns a [LostError] if the server or the network has ended the connection.
	Commit() error

	// Rollback reports whether the server or the network has ended the connection. cause is the handler's error, or nil.
	Rollback(cause error) (isLost bool)

	// Discard also closes the connection.
	Discard()
}

// Statements takes only texts as parameters and results, since every driver can send those.
type Statements interface {
	Exec(ctx context.Context, sql string, args ...any) error

	// Text runs a query for one value.
	Text(ctx context.Context, sql string, args ...any) (string, error)
}
