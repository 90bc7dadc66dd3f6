// Writes one invoice for each event, and those of one order in the order of its events.
//
// `go run billing.go` reads all events, one after the other. Where the subjects end in {partition:4}, `go run billing.go 0 1 2 3`
// reads the partitions side by side. An error ends the program; when it is started again, it gets the same event once more.
package main

import (
	"cmp"
	"context"
	"log"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func consume(ctx context.Context, js jetstream.JetStream, durable, subject string) {
	// With several events under way, one that is delivered again would be overtaken by later ones.
	config := jetstream.ConsumerConfig{Durable: durable, FilterSubject: subject, AckWait: 5 * time.Second, MaxAckPending: 1}
	consumer := must(js.CreateOrUpdateConsumer(ctx, cmp.Or(os.Getenv("NATS_STREAM"), "OUTBOX"), config))
	db := must(pgx.Connect(ctx, "")) // to PGHOST
	for events := must(consumer.Messages(jetstream.PullMaxMessages(1))); ; {
		message := must(events.Next())
		id := cmp.Or(message.Headers().Get("Waljet-Replay-Id"), message.Headers().Get("Nats-Msg-Id"))
		tx := must(db.Begin(ctx))
		var first bool
		must(0, tx.QueryRow(ctx, "SELECT waljet.first_time_exact('billing', $1)", id).Scan(&first))
		if first {
			// The effect. An error has to end tx: if the effect alone is rolled back, to a savepoint (tx.Begin), the event counts as
			// processed and is lost.
			must(tx.Exec(ctx, "INSERT INTO invoice (event_id, order_id) VALUES ($1, $2)", id, message.Headers().Get("Aggregate-Id")))
		}
		must(0, tx.Commit(ctx))
		must(0, message.Ack()) // only after the commit
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	js := must(jetstream.New(must(nats.Connect(cmp.Or(os.Getenv("NATS_URL"), nats.DefaultURL)))))
	for _, n := range os.Args[1:] {
		go consume(context.Background(), js, "billing-"+n, "outbox.*.*."+n)
	}
	if len(os.Args) == 1 {
		consume(context.Background(), js, "billing", "outbox.>")
	}
	select {}
}
