// Has a payment provider charge each new order once.
//
// An error ends the program; when it is started again, it gets the same event once more.
package main

import (
	"cmp"
	"context"
	"errors"
	"io"
	"log"
	"mime"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

var charged = regexp.MustCompile(`^outbox\.order\.(created|placed)(\.|$)`)
var ctx = context.Background()

// The effect. The provider answers a repeated key as it did the first time, and charges nothing again.
func charge(id, order string, age time.Duration) string {
	request := must(http.NewRequest("POST", os.Getenv("PROVIDER_URL")+"/payments", strings.NewReader(order)))
	if age > 24*time.Hour { // It has forgotten the key, so look for the payment first.
		request = must(http.NewRequest("GET", os.Getenv("PROVIDER_URL")+"/payments/"+url.PathEscape(id), nil))
	}
	request.Header.Set("Idempotency-Key", id)
	response := must((&http.Client{Timeout: 5 * time.Second}).Do(request))
	defer response.Body.Close()
	if response.StatusCode == 404 && request.Method == "GET" {
		return charge(id, order, 0)
	} else if response.StatusCode != 200 {
		log.Fatal("the provider answered ", response.Status)
	}
	return string(must(io.ReadAll(response.Body)))
}

// A header that is not plain ASCII arrives as an encoded word of RFC 2047.
func decoded(header string) string {
	return must(new(mime.WordDecoder).DecodeHeader(header))
}

func process(db *pgx.Conn, message jetstream.Msg) {
	if !charged.MatchString(message.Subject()) {
		return
	}
	headers, metadata := message.Headers(), must(message.Metadata())
	id := cmp.Or(headers.Get("Waljet-Replay-Id"), headers.Get("Nats-Msg-Id"))
	if id == "" || headers.Values("Aggregate-Id") == nil {
		log.Printf("skipped message %d: it is not an event", metadata.Sequence.Stream)
	} else if must(db.Exec(ctx, "SELECT FROM payment WHERE event_id = $1", id)).RowsAffected() == 0 {
		// While no transaction is open: the provider may take long.
		answer := charge(id, decoded(headers.Get("Aggregate-Id")), time.Since(metadata.Timestamp))
		store := "INSERT INTO payment (event_id, answer) SELECT $1, $2 WHERE waljet.first_time_exact('payment', $1)"
		must(db.Exec(ctx, store, id, answer))
	}
}

// Creates the durable consumer, or checks it. One that `waljet seek` has moved stays where it is.
func prepare(stream jetstream.Stream) jetstream.Consumer {
	consumer, err := stream.Consumer(ctx, "payment")
	if errors.Is(err, jetstream.ErrConsumerNotFound) {
		consumer, err = stream.CreateOrUpdateConsumer(ctx, jetstream.ConsumerConfig{
			Durable: "payment", FilterSubject: "outbox.order.>", MaxAckPending: 1, AckWait: 12 * time.Second,
		})
	}
	if info := must(consumer, err).CachedInfo(); info.Delivered.Stream > must(stream.Info(ctx)).State.LastSeq {
		must(0, stream.DeleteConsumer(ctx, "payment")) // The stream has lost its end; this one would skip new events.
		return prepare(stream)
	} else if info.Config.MaxAckPending != 1 || info.Config.MaxDeliver != -1 {
		log.Fatal("durable consumer payment needs max_ack_pending 1 and max_deliver -1")
	}
	return consumer
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	// To PGHOST. Without prepared statements, it works behind every pooler.
	db := must(pgx.Connect(ctx, "default_query_exec_mode=exec"))
	js := must(jetstream.New(must(nats.Connect(cmp.Or(os.Getenv("NATS_URL"), nats.DefaultURL)))))
	stream := must(js.Stream(ctx, cmp.Or(os.Getenv("NATS_STREAM"), "OUTBOX")))
	for events := prepare(stream); ; {
		message, err := events.Next(jetstream.FetchMaxWait(5 * time.Second))
		if errors.Is(err, nats.ErrTimeout) {
			events = prepare(stream) // The stream may have been replaced.
			continue
		}
		process(db, must(message, err))
		must(0, message.Ack()) // only after the commit
	}
}
