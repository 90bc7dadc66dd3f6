package waljet_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"go.opentelemetry.io/otel/trace"

	"example.com/waljet"
	"example.com/waljet/internal/protocol"
)

func TestEachEventOfAGroupHasItsOwnTraceAndTheAnswerNamesTheOneThatFails(t *testing.T) {
	s, traces := newStage(t), make(chan byte, 4)
	s.on("a.b", func(ctx context.Context) error {
		id := trace.SpanContextFromContext(ctx).TraceID()[15]
		traces <- id
		if id == 3 {
			return errors.New("as planned")
		}
		return nil
	}, waljet.Group(20))
	wantEqual(t, s.start().Handlers[0].Group, 20)

	group := protocol.Task{ID: "group", Ticket: "1,2"}
	for n := 1; n <= 4; n++ {
		headers := map[string]string{"traceparent": fmt.Sprintf("00-%032d-%016d-01", n, n)}
		group.Events = append(group.Events, protocol.Event{ID: fmt.Sprint(n), Type: "a.b", Headers: headers})
	}
	s.give(group)
	wantEqual(t, *s.answers(1)["group"].Event, 2)
	wantEqual(t, []byte{<-traces, <-traces, <-traces, byte(len(traces))}, []byte{1, 2, 3, 0})
}

func TestAGroupThatCannotWorkIsRefused(t *testing.T) {
	s := newStage(t)
	s.on("a.b", succeed, waljet.Group(1001))
	s.on("c.d", succeed, waljet.Group(20), waljet.Rate(1, time.Second))
	wantError(t, s.worker.Run(t.Context()), "Group is 1001", "it has Group")
}
