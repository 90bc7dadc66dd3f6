package withbun

import (
	"context"
	"database/sql"

	"example.com/waljet"
	"example.com/waljet/waljetsql"
	"github.com/uptrace/bun"
)

// Database gives each handler a bun.Tx.
func Database(db *bun.DB) waljet.Database[bun.Tx] {
	return waljetsql.Adapt(db.DB, waljetsql.Adapter[bun.Tx]{
		Begin: func(ctx context.Context) (*sql.Conn, bun.Tx, error) {
			conn, err := db.Conn(ctx)
			if err != nil {
				return nil, bun.Tx{}, err
			}
			tx, err := conn.BeginTx(ctx, nil)
			return conn.Conn, tx, err
		},
		Unwrap: func(tx bun.Tx) *sql.Tx { return tx.Tx },
	})
}
