//go:build conformance

// The worker that the suite in clients/conformance drives. ../run builds it in the place of billing.go.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"
)

// Each event says what its handler is to do.
type orders struct {
	Show           bool
	Times          *int
	Sleep          float64
	Hold, Hang, Do string
}

type unprintable struct{}

func (unprintable) Error() string { panic("told to be unprintable") }

func handle(ctx context.Context, event Event, tx *sql.Tx) error {
	fmt.Printf("call %s %d\n", event.ID, event.Attempt)
	var o orders
	_ = json.Unmarshal(event.Payload, &o) // any other payload has no orders
	insert := func() error {
		_, err := tx.ExecContext(ctx,
			"INSERT INTO effect (consumer, event_id, worker, attempt, batch, seen) VALUES ($1, $2, $3, $4, 1, $5)",
			os.Getenv("WORKER_CONSUMER"), event.ID, os.Getenv("WORKER_NAME"), event.Attempt,
			sql.NullString{String: show(event), Valid: o.Show})
		return err
	}
	if err := insert(); err != nil {
		return err
	}
	if _, isBroken := os.LookupEnv("WORKER_BROKEN"); isBroken {
		o = orders{Do: "fail"}
	}
	if o.Times != nil && event.Attempt > *o.Times {
		return nil
	}
	time.Sleep(seconds(o.Sleep))
	waitFor(o.Hold)
	waitFor(o.Hang)
	switch o.Do {
	case "fail":
		return errors.New("told to fail")
	case "reject":
		return fmt.Errorf("%w: told to reject", ErrRejected)
	case "swallow":
		_, _ = tx.ExecContext(ctx, "SELECT 1/0")
	case "commit":
		_, _ = tx.Commit(), insert()
	case "rollback":
		_, _ = tx.Rollback(), insert()
	case "unprintable":
		return unprintable{}
	case "exit":
		os.Exit(9)
	}
	return nil
}

func waitFor(gate string) {
	for _, err := os.Stat(gate); gate != "" && err != nil; _, err = os.Stat(gate) {
		time.Sleep(20 * time.Millisecond)
	}
}

func show(event Event) string {
	var data any
	_ = json.Unmarshal(event.Payload, &data)
	version := 1
	if event.SchemaVersion != nil {
		version = *event.SchemaVersion
	}
	text, _ := json.Marshal(map[string]any{
		"id": event.ID, "type": event.Type, "aggregate_type": event.AggregateType, "aggregate_id": event.AggregateID,
		"tenant_id": event.TenantID, "schema_version": version, "data": data, "payload": string(event.Payload),
		"headers": event.Headers, "committed_at": event.CommittedAt, "attempt": event.Attempt,
	})
	return string(text)
}

func seconds(count float64) time.Duration {
	return time.Duration(count * float64(time.Second))
}

func read(variable string, into any) {
	if text := os.Getenv(variable); text != "" {
		if err := json.Unmarshal([]byte(text), into); err != nil {
			log.Fatalf("%s: %v", variable, err)
		}
	}
}

func main() {
	// The suite's servers have no TLS, which lib/pq requires by default.
	db, err := sql.Open("postgres", os.Getenv("DATABASE_URL")+"?sslmode=disable")
	if err != nil {
		log.Fatal(err)
	}
	worker := Worker{Name: os.Getenv("WORKER_CONSUMER"), Start: "first", Attempts: 15, Concurrency: 8, DB: db}
	options := struct {
		*Worker
		Timeout float64
	}{&worker, 30}
	read("WORKER_OPTIONS", &options)
	db.SetMaxIdleConns(worker.Concurrency)

	var handlers []struct {
		On      string
		Timeout float64
	}
	read("WORKER_HANDLERS", &handlers)
	for _, h := range handlers {
		if h.Timeout == 0 {
			h.Timeout = options.Timeout
		}
		worker.Handlers = append(worker.Handlers, Handler{[]string{h.On}, seconds(h.Timeout), handle})
	}

	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if err := worker.Run(ctx, os.Getenv("NATS_URL")); err != nil {
		log.Fatal(err)
	}
}
