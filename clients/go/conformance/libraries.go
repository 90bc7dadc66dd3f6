package main

import (
	"context"
	"database/sql"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/jackc/pgx/v5/stdlib"
	_ "github.com/lib/pq"

	"example.com/waljet"
	"example.com/waljet/waljetpgx"
	"example.com/waljet/waljetsql"
)

// A library has what differs between pgx and database/sql.
type library[Tx any] struct {
	database waljet.Database[Tx]
	exec     func(ctx context.Context, tx Tx, sql string, args ...any) error
	// end has the deeds "commit", "rollback" and "close".
	end func(ctx context.Context, tx Tx, deed string) error
}

// The suite's PgBouncer may be too old for prepared statements.
const withoutPreparedStatements = "?default_query_exec_mode=exec"

func openPgx(concurrency int) library[pgx.Tx] {
	config, err := pgxpool.ParseConfig(os.Getenv("DATABASE_URL") + withoutPreparedStatements)
	check(err)
	config.MaxConns, config.ConnConfig.ConnectTimeout = int32(concurrency), 10*time.Second
	pool, err := pgxpool.NewWithConfig(context.Background(), config)
	check(err)
	return library[pgx.Tx]{
		database: waljetpgx.Database(pool),
		exec: func(ctx context.Context, tx pgx.Tx, sql string, args ...any) error {
			_, err := tx.Exec(ctx, sql, args...)
			return err
		},
		end: func(ctx context.Context, tx pgx.Tx, deed string) error {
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

func openSQL(driver string, concurrency int) library[*sql.Tx] {
	// lib/pq requires TLS by default, and the suite's servers have none.
	settings := map[string]string{"pgx": withoutPreparedStatements, "postgres": "?sslmode=disable"}
	db, err := sql.Open(driver, os.Getenv("DATABASE_URL")+settings[driver])
	check(err)
	db.SetMaxIdleConns(concurrency)
	return library[*sql.Tx]{
		database: waljetsql.Database(db),
		exec: func(ctx context.Context, tx *sql.Tx, sql string, args ...any) error {
			_, err := tx.ExecContext(ctx, sql, args...)
			return err
		},
		end: func(ctx context.Context, tx *sql.Tx, deed string) error {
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
