package withsqlx

import (
	"context"
	"database/sql"

	"example.com/waljet"
	"example.com/waljet/waljetsql"
	"github.com/jmoiron/sqlx"
)

// Database gives each handler a *sqlx.Tx.
func Database(db *sqlx.DB) waljet.Database[*sqlx.Tx] {
	return waljetsql.Adapt(db.DB, waljetsql.Adapter[*sqlx.Tx]{
		Begin: func(ctx context.Context) (*sql.Conn, *sqlx.Tx, error) {
			conn, err := db.Connx(ctx)
			if err != nil {
				return nil, nil, err
			}
			tx, err := conn.BeginTxx(ctx, nil)
			return conn.Conn, tx, err
		},
		Unwrap: func(tx *sqlx.Tx) *sql.Tx { return tx.Tx },
	})
}
