// Writes one invoice for each new order. Start it as often as you like, beside `waljet dispatch`.
package main

import (
	"context"
	"database/sql"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"
)

func bill(ctx context.Context, event Event, tx *sql.Tx) error {
	const insert = "INSERT INTO invoice (event_id, order_id) VALUES ($1, $2)"
	_, err := tx.ExecContext(ctx, insert, event.ID, event.AggregateID)
	return err
}

func main() {
	db, err := sql.Open("postgres", os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	const concurrency = 16
	// lib/pq cannot interrupt a connection that hangs. With a limit for open ones, those would use it up.
	db.SetMaxIdleConns(concurrency)

	worker := Worker{
		Name: "billing", Start: "first", Attempts: 15, Concurrency: concurrency, DB: db,
		Handlers: []Handler{{Types: []string{"order.created"}, Timeout: 30 * time.Second, Run: bill}},
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	if err := worker.Run(ctx, os.Getenv("NATS_URL")); err != nil {
		log.Fatal(err)
	}
}
