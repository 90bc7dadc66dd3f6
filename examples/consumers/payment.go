// Has a payment provider charge each paid order once. An error ends the program; start it again, and it tries the same event once more.
package main

import (
	"cmp"
	"context"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// The effect. The provider answers a repeated key as it did the first time, and charges nothing again.
func charge(id, order string, age time.Duration) []byte {
	request := must(http.NewRequest("POST", os.Getenv("PROVIDER_URL")+"/payments", strings.NewReader(order)))
	if age > 24*time.Hour {
		// It has forgotten the key, and would charge again. So look for the payment; where that is not possible, let a person decide.
		request = must(http.NewRequest("GET", os.Getenv("PROVIDER_URL")+"/payments/"+id, nil))
	}
	request.Header.Set("Idempotency-Key", id)
	response := must((&http.Client{Timeout: 5 * time.Second}).Do(request))
	if response.StatusCode == 404 && age > 0 {
		return charge(id, order, 0)
	} else if response.StatusCode != 200 {
		log.Fatal("the provider answered ", response.Status)
	}
	return must(io.ReadAll(response.Body))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	ctx, db := context.Background(), must(pgx.Connect(context.Background(), "")) // to PGHOST
	js := must(jetstream.New(must(nats.Connect(cmp.Or(os.Getenv("NATS_URL"), nats.DefaultURL)))))
	config := jetstream.ConsumerConfig{Durable: "payment", FilterSubject: "outbox.order.>", AckWait: 12 * time.Second, MaxAckPending: 1}
	consumer := must(js.CreateOrUpdateConsumer(ctx, cmp.Or(os.Getenv("NATS_STREAM"), "OUTBOX"), config))
	for events := must(consumer.Messages(jetstream.PullMaxMessages(1))); ; {
		message := must(events.Next())
		// A copy that waljet replay made is the same payment.
		id := cmp.Or(message.Headers().Get("Waljet-Replay-Id"), message.Headers().Get("Nats-Msg-Id"))
		if must(db.Exec(ctx, "SELECT FROM payment WHERE event_id = $1", id)).RowsAffected() == 0 {
			// While no transaction is open: the provider may take long.
			answer := charge(id, message.Headers().Get("Aggregate-Id"), time.Since(must(message.Metadata()).Timestamp))
			// One statement, so that no savepoint can undo the answer alone: the event would count as processed.
			must(db.Exec(ctx, "INSERT INTO payment (event_id, answer) SELECT $1, $2 WHERE waljet.first_time_exact('payment', $1)", id, answer))
		}
		must(0, message.Ack()) // only after the commit
	}
}
