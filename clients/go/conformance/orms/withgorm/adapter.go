package withgorm

import (
	"context"
	"database/sql"

	"example.com/waljet"
	"example.com/waljet/waljetsql"
	"gorm.io/gorm"
)

// Database gives each handler a *gorm.DB that is inside the worker's transaction.
func Database(db *gorm.DB) (waljet.Database[*gorm.DB], error) {
	pool, err := db.DB()
	if err != nil {
		return nil, err
	}
	begin := func(ctx context.Context) (*sql.Conn, *gorm.DB, error) {
		conn, err := pool.Conn(ctx)
		if err != nil {
			return nil, nil, err
		}
		session := db.WithContext(ctx) // has its own Statement, so the next line does not change db
		session.Statement.ConnPool = conn
		tx := session.Begin()
		return conn, tx, tx.Error
	}
	return waljetsql.Adapt(pool, waljetsql.Adapter[*gorm.DB]{Begin: begin, Unwrap: SQLTx}), nil
}

// SQLTx returns nil outside of a transaction.
func SQLTx(tx *gorm.DB) *sql.Tx {
	conn := tx.Statement.ConnPool
	if prepared, isPrepared := conn.(*gorm.PreparedStmtTX); isPrepared {
		conn = prepared.Tx
	}
	inner, _ := conn.(*sql.Tx)
	return inner
}
