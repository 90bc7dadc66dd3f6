package waljetpgx

import (
	"context"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgtype"
)

// A result keeps its loan busy until it is read.
type result struct {
	ctx    context.Context
	loan   *loan
	isRead bool
}

func (r *result) end(err error) error {
	if !r.isRead {
		r.isRead = true
		r.loan.leave(r.ctx, err)
	}
	return err
}

type lentRows struct {
	pgx.Rows
	result
}

func (r *lentRows) Next() bool {
	if r.Rows.Next() {
		return true
	}
	r.Close()
	return false
}

func (r *lentRows) Close() {
	r.Rows.Close()
	_ = r.end(r.Err())
}

type lentRow struct {
	pgx.Row
	result
}

func (r *lentRow) Scan(into ...any) error { return r.end(r.Row.Scan(into...)) }

type lentBatch struct {
	pgx.BatchResults
	result
}

func (b *lentBatch) Close() error { return b.end(b.BatchResults.Close()) }

// refusedRows stands for a query that was not sent. Callers may ignore the error of Query, and get it from the rows.
type refusedRows struct {
	// It is nil, and lets this type compile with a later version of pgx whose interface has more methods.
	pgx.Rows
	err error
}

func (r refusedRows) Err() error                                 { return r.err }
func (r refusedRows) Scan(...any) error                          { return r.err }
func (r refusedRows) Values() ([]any, error)                     { return nil, r.err }
func (refusedRows) Next() bool                                   { return false }
func (refusedRows) Close()                                       {}
func (refusedRows) CommandTag() pgconn.CommandTag                { return pgconn.CommandTag{} }
func (refusedRows) FieldDescriptions() []pgconn.FieldDescription { return nil }
func (refusedRows) RawValues() [][]byte                          { return nil }
func (refusedRows) TypeMap() *pgtype.Map                         { return pgtype.NewMap() }
func (refusedRows) Conn() *pgx.Conn                              { return nil }

// refusedBatch is the same for a batch.
type refusedBatch struct {
	pgx.BatchResults
	err error
}

func (b refusedBatch) Exec() (pgconn.CommandTag, error) { return pgconn.CommandTag{}, b.err }
func (b refusedBatch) Query() (pgx.Rows, error)         { return refusedRows{err: b.err}, b.err }
func (b refusedBatch) QueryRow() pgx.Row                { return refusedRows{err: b.err} }
func (b refusedBatch) Close() error                     { return b.err }
func (refusedBatch) Tx() pgx.Tx                         { return nil }
