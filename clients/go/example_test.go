package waljet_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"example.com/waljet"
	"example.com/waljet/waljetpgx"
)

type Ticket struct {
	Price int `json:"price"`
}

// An event is published in a transaction, and a worker handles it in another one. It needs DATABASE_URL, NATS_URL, and
// "waljet run --with dispatch".
func Example() {
	// A service would take the context of signal.NotifyContext.
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer pool.Close()

	err = pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
		_, err := waljetpgx.Publish(ctx, tx, waljet.Message{Type: "ticket.sold", AggregateID: "7", Data: Ticket{Price: 99}})
		return err
	})
	if err != nil {
		log.Fatal(err)
	}

	worker := waljet.NewWorker("example-box-office", waljetpgx.Database(pool), waljet.Concurrency(4))
	waljet.On(worker, "ticket.sold", func(ctx context.Context, event waljet.Event[Ticket], tx pgx.Tx) error {
		fmt.Println("ticket", event.AggregateID, "costs", event.Data.Price)
		stop()
		return nil
	})
	if err := worker.Run(ctx); err != nil {
		log.Fatal(err)
	}
	// Output: ticket 7 costs 99
}

// The provider refuses the first call, and says when to try again.
func ExampleOnWithoutTx() {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer pool.Close()

	answers := make(chan string, 2)
	answers <- "too many requests"
	answers <- "refunded"

	// Without StartAtNew, a new consumer would also refund the tickets of all old events.
	worker := waljet.NewWorker("example-refunds", waljetpgx.Database(pool), waljet.Concurrency(4), waljet.StartAtNew())
	refund := func(ctx context.Context, event waljet.Event[Ticket], db *waljet.Access[pgx.Tx]) error {
		answer := <-answers
		fmt.Println("attempt", event.Attempt, "got:", answer)
		if answer != "refunded" {
			return waljet.Pause(100 * time.Millisecond)
		}
		defer stop()
		return db.Finish(func(tx pgx.Tx) error {
			_, err := waljetpgx.Publish(ctx, tx, waljet.Message{Type: "ticket.closed", AggregateID: event.AggregateID})
			return err
		})
	}
	waljet.OnWithoutTx(worker, "ticket.refunded", refund, waljet.Rate(10, time.Second))

	// The worker gets the events that are committed after its declaration.
	if err := worker.Declare(ctx); err != nil {
		log.Fatal(err)
	}
	err = pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
		_, err := waljetpgx.Publish(ctx, tx, waljet.Message{Type: "ticket.refunded", AggregateID: "8"})
		return err
	})
	if err != nil {
		log.Fatal(err)
	}
	if err := worker.Run(ctx); err != nil {
		log.Fatal(err)
	}
	// Output:
	// attempt 1 got: too many requests
	// attempt 1 got: refunded
}

func ExampleTiming() {
	ctx := context.Background()
	conn, err := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close(ctx)

	err = pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		expiry := waljet.Message{Type: "ticket.expired", AggregateID: "9"}
		if _, err := waljetpgx.Schedule(ctx, tx, expiry, waljet.Timing{Delay: 24 * time.Hour}); err != nil {
			return err
		}
		wasWaiting, err := waljetpgx.Cancel(ctx, tx, waljet.TimerName{Type: "ticket.expired", AggregateID: "9"})
		fmt.Println(wasWaiting)
		return err
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output: true
}

func ExampleDecode() {
	_, err := waljet.Decode[Ticket](waljet.Envelope{Payload: []byte(`{"price": "free"}`)})
	fmt.Println(errors.As(err, new(*waljet.RejectedError)))
	// Output: true
}

func ExampleRetryAfter() {
	fmt.Println(waljet.RetryAfter("120", time.Minute))
	fmt.Println(waljet.RetryAfter("Wed, 21 Oct 2015 07:28:00 GMT", time.Minute))
	fmt.Println(waljet.RetryAfter("", time.Minute))
	// Output:
	// 2m0s
	// 0s
	// 1m0s
}
