// A service with a pull and a push consumer. The optional arguments are their start sequences.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const orders = "outbox.order.>"

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	pull := jetstream.ConsumerConfig{Durable: "go-pull", FilterSubject: orders}
	push := []nats.SubOpt{nats.Durable("go-push"), nats.DeliverAll()}
	if len(os.Args) > 2 {
		pull.DeliverPolicy = jetstream.DeliverByStartSequencePolicy
		pull.OptStartSeq = must(strconv.ParseUint(os.Args[1], 10, 64))
		push[1] = nats.StartSequence(must(strconv.ParseUint(os.Args[2], 10, 64)))
	}
	client := must(nats.Connect(os.Getenv("NATS_URL")))

	consumer := must(must(jetstream.New(client)).CreateOrUpdateConsumer(context.Background(), "OUTBOX", pull))
	must(consumer.Consume(func(message jetstream.Msg) {
		fmt.Println("pull", must(message.Metadata()).Sequence.Stream, message.Headers().Get("Nats-Msg-Id"))
		must(0, message.Ack())
	}))
	must(must(client.JetStream()).Subscribe(orders, func(message *nats.Msg) {
		fmt.Println("push", must(message.Metadata()).Sequence.Stream, message.Header.Get("Nats-Msg-Id"))
	}, push...))
	select {}
}
