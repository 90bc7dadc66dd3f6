// Conformance runs the worker of the suite in clients/conformance, with pgx or with a driver of database/sql.
//
//	worker pgx
//	worker sql postgres | pgx | pgxpool
package main

import (
	"context"
	"database/sql"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"

	"example.com/waljet/conformance/worker"
	"example.com/waljet/waljetpgx"
	"example.com/waljet/waljetsql"
)

func main() {
	if os.Args[1] == "pgx" {
		worker.Run(withPgx())
	} else {
		worker.Run(withSQL(os.Args[2]))
	}
}

// The suite's PgBouncer may be too old for prepared statements.
const withoutPreparedStatements = "?default_query_exec_mode=exec"

func openPool() *pgxpool.Pool {
	config, err := pgxpool.ParseConfig(os.Getenv("DATABASE_URL") + withoutPreparedStatements)
	worker.Check(err)
	config.MaxConns, config.ConnConfig.ConnectTimeout = int32(worker.Concurrency()), 10*time.Second
	if os.Args[1] == "sql" {
		config.PingTimeout = time.Second
	}
	pool, err := pgxpool.NewWithConfig(context.Background(), config)
	worker.Check(err)
	return pool
}

func withPgx() worker.Library[pgx.Tx] {
	return worker.Library[pgx.Tx]{
		Database: waljetpgx.Database(openPool()),
		Exec: func(ctx context.Context, tx pgx.Tx, sql string, args ...any) error {
			_, err := tx.Exec(ctx, sql, args...)
			return err
		},
		End: func(ctx context.Context, tx pgx.Tx, deed string) error {
			switch deed {
			case "commit":
				return tx.Commit(ctx)
			case "rollback":
				// As a text, it passes the method Rollback.
				_, err := tx.Exec(ctx, "ROLLBACK")
				return err
			}
			return tx.Conn().Close(ctx)
		},
	}
}

func openSQL(driver string) *sql.DB {
	if driver == "pgxpool" {
		return stdlib.OpenDBFromPool(openPool())
	}
	// lib/pq requires TLS by default, and the suite's servers have none.
	settings := map[string]string{"pgx": withoutPreparedStatements, "postgres": "?sslmode=disable"}
	db, err := sql.Open(driver, os.Getenv("DATABASE_URL")+settings[driver])
	worker.Check(err)
	db.SetMaxIdleConns(worker.Concurrency())
	return db
}

func withSQL(driver string) worker.Library[*sql.Tx] {
	return worker.Library[*sql.Tx]{
		Database: waljetsql.Database(openSQL(driver)),
		Exec: func(ctx context.Context, tx *sql.Tx, sql string, args ...any) error {
			_, err := tx.ExecContext(ctx, sql, args...)
			return err
		},
		End: func(ctx context.Context, tx *sql.Tx, deed string) error {
			if deed == "commit" {
				return tx.Commit()
			}
			if os.Getenv("WORKER_ROLLBACK_AS_TEXT") != "" {
				_, err := tx.ExecContext(ctx, "ROLLBACK")
				return err
			}
			return tx.Rollback()
		},
	}
}
