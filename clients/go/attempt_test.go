package waljet

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"example.com/waljet/internal/adapter"
	"example.com/waljet/internal/protocol"
)

// slowClaims is a database whose claims succeed after a delay.
type slowClaims struct {
	adapter.Database[any]
	delay time.Duration
}

func (d slowClaims) Begin(context.Context, adapter.Plan) (adapter.Transaction[any], error) {
	time.Sleep(d.delay)
	return emptyTransaction{}, nil
}

func (slowClaims) Pool() (size, inUse int) { return 0, 0 }

type emptyTransaction struct{}

func (emptyTransaction) Tx() any             { return nil }
func (emptyTransaction) Commit() error       { return nil }
func (emptyTransaction) Rollback(error) bool { return false }
func (emptyTransaction) Discard()            {}

func TestNoHandlerRunsForATaskThatWasReturnedAtTheDeadlineOfItsClaim(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := slog.New(slog.DiscardHandler)
		for _, delay := range []time.Duration{databasePatience - 1, databasePatience, databasePatience + 1} {
			var hasRun bool
			var answer protocol.Answer
			h := &handler[any]{
				handlerSettings: handlerSettings{timeout: time.Minute},
				withTx:          func(context.Context, []Envelope, any) error { hasRun = true; return nil },
			}
			c := &consumer[any]{
				database: slowClaims{delay: delay}, routes: []route[any]{{handler: h}}, log: log, health: &health{log: log},
			}
			c.perform(t.Context(), protocol.Task{Events: []protocol.Event{{ID: "1"}}}, nil, func(a protocol.Answer) { answer = a })

			expected := protocol.Returned
			if hasRun || delay < databasePatience {
				expected = protocol.Done
			}
			if answer.Outcome != expected {
				t.Errorf("after a claim of %v, the outcome is %v, and hasRun is %v", delay, answer.Outcome, hasRun)
			}
		}
	})
}
