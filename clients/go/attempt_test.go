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
				timeout: time.Minute,
				withTx:  func(context.Context, []Envelope, any) error { hasRun = true; return nil },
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

func TestARevokedTaskIsAnsweredWhenItsHandlerEnds(t *testing.T) {
	const work = time.Minute
	slow := func(any) error { time.Sleep(work); return context.Canceled }
	finish := func(db *Access[any]) error { return db.Finish(slow) }
	read := func(db *Access[any]) error { return db.Read(slow) }
	readLater := func(db *Access[any]) error {
		_ = db.Finish(func(any) error { return nil })
		return read(db)
	}
	for name, test := range map[string]struct {
		handle            func(*Access[any]) error
		timeout           time.Duration
		isCut, isCanceled bool
	}{
		"in Finish":           {finish, time.Hour, true, true},
		"beyond its deadline": {finish, work / 2, true, true},
		"in Read":             {read, time.Hour, true, false},
		"after its commit":    {readLater, time.Hour, false, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			log, start := slog.New(slog.DiscardHandler), time.Now()
			h := &handler[any]{timeout: test.timeout}
			h.withoutTx = func(ctx context.Context, _ []Envelope, db *Access[any]) error {
				err := test.handle(db)
				if (ctx.Err() != nil) != test.isCanceled || (!test.isCut && err == errIsRevoked) {
					t.Errorf("%s: the context has %v, and the transaction %v", name, ctx.Err(), err)
				}
				return err
			}
			c := &consumer[any]{database: slowClaims{}, routes: []route[any]{{handler: h}}, log: log, health: &health{log: log}}
			time.AfterFunc(time.Second, func() { c.revoke("task") })
			c.perform(t.Context(), protocol.Task{ID: "task", Events: []protocol.Event{{ID: "1"}}}, nil, func(a protocol.Answer) {
				if time.Since(start) != min(work, test.timeout) || (a.Outcome == protocol.Interrupted) != test.isCut {
					t.Errorf("%s: the outcome is %v after %v", name, a.Outcome, time.Since(start))
				}
			})
		})
	}
}

func TestALateCallKeepsItsEventAndIsDoneUnlessItCouldNoticeItsTimeout(t *testing.T) {
	for name, test := range map[string]struct {
		work     time.Duration
		then     func(context.Context, *Access[any]) error
		expected protocol.Outcome
	}{
		"returns":    {time.Minute, func(context.Context, *Access[any]) error { return nil }, protocol.Done},
		"finishes":   {time.Minute, func(_ context.Context, db *Access[any]) error { return db.Finish(func(any) error { return nil }) }, protocol.Done},
		"fails":      {time.Minute, func(context.Context, *Access[any]) error { return Reject(nil) }, protocol.TimedOut},
		"asks Err":   {time.Minute, func(ctx context.Context, _ *Access[any]) error { _ = ctx.Err(); return nil }, protocol.TimedOut},
		"asks Cause": {time.Minute, func(ctx context.Context, _ *Access[any]) error { _ = context.Cause(ctx); return nil }, protocol.TimedOut},
		"hangs":      {time.Hour, func(context.Context, *Access[any]) error { return nil }, protocol.TimedOut},
	} {
		synctest.Test(t, func(t *testing.T) {
			log, start := slog.New(slog.DiscardHandler), time.Now()
			h := &handler[any]{timeout: time.Second}
			h.withoutTx = func(ctx context.Context, _ []Envelope, db *Access[any]) error {
				time.Sleep(test.work)
				return test.then(ctx, db)
			}
			c := &consumer[any]{database: slowClaims{}, routes: []route[any]{{handler: h}}, log: log, health: &health{log: log}}
			c.perform(t.Context(), protocol.Task{Events: []protocol.Event{{ID: "1"}}}, nil, func(a protocol.Answer) {
				if time.Since(start) != min(test.work, time.Second+overtime) || a.Outcome != test.expected {
					t.Errorf("%s: the outcome is %v after %v", name, a.Outcome, time.Since(start))
				}
			})
		})
	}
}
