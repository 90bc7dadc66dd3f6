package waljetpgx

import (
	"context"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// lentTx is the transaction that a handler gets, or a savepoint in it. Each statement needs the loan's permission.
type lentTx struct {
	pgx.Tx
	loan        *loan
	isSavepoint bool
}

func permitted[T any](ctx context.Context, loan *loan, statement func() (T, error)) (result T, err error) {
	if err := loan.enter(); err != nil {
		return result, err
	}
	// After a panic the loan stays busy, so the connection is discarded.
	result, err = statement()
	loan.leave(ctx, err)
	return result, err
}

func (tx *lentTx) Begin(ctx context.Context) (pgx.Tx, error) {
	savepoint, err := permitted(ctx, tx.loan, func() (pgx.Tx, error) { return tx.Tx.Begin(ctx) })
	if err != nil {
		return nil, err
	}
	return &lentTx{Tx: savepoint, loan: tx.loan, isSavepoint: true}, nil
}

func (tx *lentTx) Commit(ctx context.Context) error   { return tx.end(ctx, tx.Tx.Commit) }
func (tx *lentTx) Rollback(ctx context.Context) error { return tx.end(ctx, tx.Tx.Rollback) }

func (tx *lentTx) end(ctx context.Context, end func(context.Context) error) error {
	if !tx.isSavepoint {
		return tx.loan.refuseEnding()
	}
	_, err := permitted(ctx, tx.loan, func() (any, error) { return nil, end(ctx) })
	return err
}

func (tx *lentTx) Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error) {
	return permitted(ctx, tx.loan, func() (pgconn.CommandTag, error) { return tx.Tx.Exec(ctx, sql, args...) })
}

func (tx *lentTx) Prepare(ctx context.Context, name, sql string) (*pgconn.StatementDescription, error) {
	return permitted(ctx, tx.loan, func() (*pgconn.StatementDescription, error) { return tx.Tx.Prepare(ctx, name, sql) })
}

func (tx *lentTx) CopyFrom(ctx context.Context, table pgx.Identifier, columns []string, rows pgx.CopyFromSource) (int64, error) {
	return permitted(ctx, tx.loan, func() (int64, error) { return tx.Tx.CopyFrom(ctx, table, columns, rows) })
}

func (tx *lentTx) Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error) {
	if err := tx.loan.enter(); err != nil {
		return refusedRows{err: err}, err
	}
	rows, err := tx.Tx.Query(ctx, sql, args...)
	if err != nil {
		tx.loan.leave(ctx, err)
		return rows, err
	}
	return &lentRows{rows, result{ctx: ctx, loan: tx.loan}}, nil
}

func (tx *lentTx) QueryRow(ctx context.Context, sql string, args ...any) pgx.Row {
	if err := tx.loan.enter(); err != nil {
		return refusedRows{err: err}
	}
	return &lentRow{tx.Tx.QueryRow(ctx, sql, args...), result{ctx: ctx, loan: tx.loan}}
}

func (tx *lentTx) SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults {
	if err := tx.loan.enter(); err != nil {
		return refusedBatch{err: err}
	}
	return &lentBatch{tx.Tx.SendBatch(ctx, batch), result{ctx: ctx, loan: tx.loan}}
}
