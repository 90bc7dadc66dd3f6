package ent

import (
	"context"
	"database/sql"

	"entgo.io/ent/dialect"
	entsql "entgo.io/ent/dialect/sql"
	"example.com/waljet"
	"example.com/waljet/waljetsql"
)

// Database gives each handler a *Tx with the hooks and interceptors of client. pool is the pool of that client.
func Database(client *Client, pool *sql.DB) waljet.Database[*Tx] {
	begin := func(ctx context.Context) (*sql.Conn, *Tx, error) {
		conn, err := pool.Conn(ctx)
		if err != nil {
			return nil, nil, err
		}
		onConn := *client
		onConn.driver = connDriver{client.driver, conn}
		tx, err := onConn.Tx(ctx)
		return conn, tx, err
	}
	return waljetsql.Adapt(pool, waljetsql.Adapter[*Tx]{Begin: begin, Unwrap: (*Tx).SQLTx})
}

// A connDriver begins its transaction on one connection.
type connDriver struct {
	dialect.Driver
	conn *sql.Conn
}

func (d connDriver) Tx(ctx context.Context) (dialect.Tx, error) {
	tx, err := d.conn.BeginTx(ctx, nil)
	return &entsql.Tx{Conn: entsql.Conn{ExecQuerier: tx}, Tx: tx}, err
}

// SQLTx is a method of Tx, of Client and of each mutation. It returns nil outside of a transaction.
func (c config) SQLTx() *sql.Tx {
	for layer := any(c.driver); ; {
		switch outer := layer.(type) {
		case *txDriver:
			layer = outer.tx
		case *dialect.DebugTx:
			layer = outer.Tx
		case *entsql.Tx:
			layer = outer.Tx
		default:
			inner, _ := layer.(*sql.Tx)
			return inner
		}
	}
}
