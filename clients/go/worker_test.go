package waljet_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"example.com/waljet"
	"example.com/waljet/internal/protocol"
)

type unprintable struct{}

func (unprintable) Error() string { panic("told to be unprintable") }

func succeed(context.Context) error { return nil }

// gated returns a handler that ignores its context until the gate is closed.
func gated() (handle func(context.Context) error, gate chan struct{}) {
	gate = make(chan struct{})
	return func(context.Context) error { <-gate; return nil }, gate
}

func TestRunNamesAllInvalidArguments(t *testing.T) {
	s := newStage(t, waljet.Concurrency(0), waljet.Timeout(0), waljet.Attempts(-1), waljet.RetryFor(0),
		waljet.MaxSilence(time.Second), waljet.Logger(nil))
	s.on("", succeed, waljet.Rate(0, time.Second), waljet.Rate(1, time.Millisecond), waljet.MaxRunning(0))
	s.on("a.b", succeed, waljet.AlsoOn("a.b"))
	waljet.OnBatch(s.worker, "c.d", 1001, func(context.Context, []anyEvent, noTx) error { return nil })
	err := wantType[*waljet.InvalidError](t, s.worker.Run(t.Context()))
	wantError(t, err, "Concurrency is 0", "Timeout is 0s", "Attempts is -1", "RetryFor is 0s",
		"MaxSilence is 1s", "logger is nil", `the type is ""`, "Rate is 0", "unit of Rate", "MaxRunning is 0",
		"a.b has a handler already", "batch is 1001")

	for _, name := range []string{"", "a b", "a.b", "*", ">", "a/b", `a\b`, "\x7f", strings.Repeat("x", 256)} {
		wantError(t, newStage(t, waljet.Stream(name)).worker.Run(t.Context()), "the stream is")
	}
	wantError(t, newStage(t).worker.Run(t.Context()), "has no handler")
	wantError(t, waljet.NewWorker[noTx]("", nil).Run(t.Context()), "name of the consumer", "database is nil")
}

func TestTheOptionsReachTheDatabaseAndTheDispatcher(t *testing.T) {
	s := newStage(t, waljet.Stream("SHIPPING"), waljet.StartAtNew(), waljet.Attempts(5), waljet.RetryFor(time.Hour),
		waljet.Fair(), waljet.MaxSilence(time.Minute), waljet.Timeout(time.Second))
	s.on("b.*", succeed, waljet.AlsoOn("a.x"), waljet.Rate(20, time.Minute), waljet.PerTenant())
	request := s.start()
	offer := func(pattern string) protocol.Offer {
		return protocol.Offer{Types: []string{pattern}, Name: "a.x, b.*", TimeoutMS: 1000, Batch: 1, Rate: "20/m", Per: "tenant"}
	}
	wantEqual(t, request, protocol.Request{
		Worker: request.Worker, MaxSilenceMS: 60_000, Fair: true, RetryForMS: 3_600_000, Attempts: 5,
		Handlers:    []protocol.Offer{offer("a.x"), offer("b.*")},
		Concurrency: 8, Working: []string{}, Answers: []protocol.Answer{},
	})
	wantEqual(t, s.database.declaration(), []any{"billing", `["a.x","b.*"]`, "new", "5", "SHIPPING", "[]"})
	wantError(t, s.worker.Run(t.Context()), "runs already")
}

func TestAMistakeOfTheSetUpEndsAllWorkersOfTheProcess(t *testing.T) {
	for code, hint := range map[string]string{
		"42883": "run the service's migrations, or: waljet init --consumer",
		"42501": "--grant-to ROLE", "WJ004": "its text", "WJ005": "its text", "WJ006": "its text",
	} {
		good, bad := newStage(t), newStage(t, waljet.Stream("SHIPPING"))
		good.on("a.b", succeed)
		bad.on("a.b", succeed)
		bad.database.refusal = &pgconn.PgError{Code: code, Message: "its text"}
		err := wantType[*waljet.SetupError](t, waljet.Run(t.Context(), good.worker, bad.worker))
		wantError(t, wantType[*pgconn.PgError](t, err), "worker billing", hint)
	}
}

func TestAURLWithAPasswordIsNotShown(t *testing.T) {
	s := newStage(t, waljet.NATS("nats://me:secret%@127.0.0.1:1"))
	s.on("a.b", succeed)
	err := s.worker.Run(t.Context())
	wantError(t, err, "a URL cannot be read")
	wantEqual(t, strings.Contains(fmt.Sprint(err), "secret"), false)
}

func TestAWorkerWithoutAnAnswerNamesItsStreamAndFollowsANewSubject(t *testing.T) {
	t.Parallel()
	s := newStage(t, waljet.Stream("SHIPPING"))
	s.on("a.b", succeed)
	s.start()
	waitUntil(t, "the warning", func() bool { return s.log.count(`no dispatcher answers for stream \"SHIPPING\"`) == 1 })
	s.moveToNewSubject()
	s.nextRequest()
}

func TestEachWayInWhichAHandlerEndsHasItsAnswer(t *testing.T) {
	returning := func(err error) func(context.Context) error { return func(context.Context) error { return err } }
	cases := []struct {
		handle func(context.Context) error
		want   string
	}{
		{succeed, "done"},
		{func(context.Context) error { panic("oops") }, "failed panic: oops"},
		{func(context.Context) error { runtime.Goexit(); return nil }, "failed the handler has ended its goroutine"},
		{returning((*pgconn.PgError)(nil)), "failed panic: runtime error"},
		{returning(unprintable{}), "failed an error of type waljet_test.unprintable"},
		{returning(errors.New("a\x00\nb" + strings.Repeat("ü", 5000))), "failed a bü"},
		{returning(fmt.Errorf("billing: %w", waljet.Reject(errors.New("no")))), "rejected billing: rejected: no"},
		{returning(errors.Join(waljet.RetryLater(time.Second), waljet.RetryLater(time.Minute+1))), "retry_later 60001"},
		{returning(waljet.RetryLater(1000 * 24 * time.Hour)), "retry_later 2592000000"},
		{returning(waljet.RetryLater(60)), "retry_later 1"},
		{returning(waljet.Pause(waljet.RetryAfter(fmt.Sprint(time.Now().Unix()), time.Second))), "retry_later 1000"},
		{returning(waljet.RetryLater(-time.Second)), "retry_later 0"},
		{func(ctx context.Context) error { <-ctx.Done(); return nil }, "timed_out the handler ran for more than 1ms"},
	}
	s := newStage(t, waljet.Concurrency(len(cases)))
	var tasks []protocol.Task
	for n, c := range cases {
		timeout := patience
		if strings.HasPrefix(c.want, "timed_out") {
			timeout = time.Millisecond
		}
		s.on(fmt.Sprint("type.", n), c.handle, waljet.Timeout(timeout))
		tasks = append(tasks, task(c.want, n))
	}
	s.start()
	s.give(tasks...)

	answers := s.answers(len(cases))
	wantEqual(t, len(answers), len(cases))
	for want, answer := range answers {
		got := fmt.Sprintf("%s %s", answer.Outcome, answer.Reason)
		if answer.RetryAfterMS != nil {
			got = fmt.Sprintf("%s %d", answer.Outcome, *answer.RetryAfterMS)
		}
		if !strings.HasPrefix(got, want) || len([]rune(answer.Reason)) > 1000 {
			t.Errorf("got %.1100q; want %q", got, want)
		}
	}
	wantEqual(t, s.log.count("stack="), 2)
}

func TestAPauseReturnsTheWaitingTasksOfItsHandler(t *testing.T) {
	s := newStage(t, waljet.Concurrency(1))
	s.on("a.b", func(context.Context) error { return waljet.Pause(time.Second) }, waljet.AlsoOn("a.c"))
	s.on("x.y", succeed)
	s.start()
	s.give(task("pauses", 0), task("other", 2), task("same", 1))
	answers := s.answers(3)
	wantEqual(t, []any{answers["pauses"].Pause, answers["other"].Outcome, answers["same"].Outcome},
		[]any{true, protocol.Done, protocol.Returned})
}

func TestTasksThatCannotStartAreReturned(t *testing.T) {
	t.Parallel()
	s := newStage(t, waljet.Concurrency(1))
	handle, gate := gated()
	defer close(gate)
	s.on("a.b", handle)
	s.start()
	s.give(task("runs", 0), task("waits", 0))
	wantEqual(t, s.answers(1)["waits"].Outcome, protocol.Returned)
	wantEqual(t, s.nextRequest().Working, []string{"runs"})
}

func TestADispatcherWithALowerRevisionGetsItsTasksBack(t *testing.T) {
	s := newStage(t)
	s.on("a.b", succeed)
	s.start()
	s.reply(protocol.Reply{Revision: 7, Tasks: []protocol.Task{task("higher", 0)}})
	wantEqual(t, s.answers(1)["higher"].Outcome, protocol.Done)
	s.reply(protocol.Reply{Revision: 5, Tasks: []protocol.Task{task("lower", 0)}})
	wantEqual(t, s.answers(1)["lower"].Outcome, protocol.Returned)
	wantError(t, wantType[*waljet.SetupError](t, <-s.result), "the dispatcher has revision 5", "at least 6", "waljet init")
}

func TestRepliesThatCannotBeReadDoNoHarm(t *testing.T) {
	s := newStage(t)
	s.on("a.b", succeed)
	s.start()
	s.give(task("no such handler", 1))
	s.give(protocol.Task{ID: "no event", Ticket: "1"})
	s.give(protocol.Task{ID: "no ticket", Ticket: "1'); --", Events: []protocol.Event{{}}})
	s.give(protocol.Task{ID: "no payload", Ticket: "1", Events: []protocol.Event{{Size: 5}}})
	s.give(task("good", 0))
	wantEqual(t, s.answers(1), map[string]protocol.Answer{"good": {Task: "good", Outcome: protocol.Done}})
	wantEqual(t, s.log.count("could not read a reply"), 4)
}

func TestAWorkerIsNotAliveWhileHangingHandlersTakeAllPlaces(t *testing.T) {
	s := newStage(t, waljet.Concurrency(1), waljet.Timeout(time.Millisecond))
	handle, gate := gated()
	s.on("a.b", handle)
	wantEqual(t, s.worker.Alive(), false)
	s.start()
	// A worker has 64 spare places.
	for n := range 65 {
		wantEqual(t, s.worker.Alive(), true)
		s.give(task(fmt.Sprint(n), 0))
		s.answers(1)
	}
	waitUntil(t, "the worker to be stuck", func() bool { return !s.worker.Alive() })
	close(gate)
	waitUntil(t, "the worker to recover", s.worker.Alive)
}

func TestStoppingLetsHandlersFinishAndLeavesNoGoroutine(t *testing.T) {
	s := newStage(t, waljet.Concurrency(1))
	hasBegun, gate := make(chan struct{}), make(chan struct{})
	s.on("a.b", func(ctx context.Context) error { close(hasBegun); <-gate; return ctx.Err() })
	before := goroutines()
	s.start()
	s.give(task("runs", 0), task("waits", 0))
	<-hasBegun

	s.stop()
	wantEqual(t, s.answers(1)["waits"].Outcome, protocol.Returned)
	wantEqual(t, s.nextRequest().Concurrency, 0)
	close(gate)
	wantEqual(t, s.answers(1)["runs"].Outcome, protocol.Done)
	wantEqual(t, <-s.result, nil)
	waitUntil(t, "the new goroutines to end", func() bool {
		for name := range goroutines() {
			if !before[name] {
				return false
			}
		}
		return true
	})
}

// goroutines returns names such as "goroutine 7".
func goroutines() map[string]bool {
	stacks, names := make([]byte, 1<<20), map[string]bool{}
	for stack := range strings.SplitSeq(string(stacks[:runtime.Stack(stacks, true)]), "\n\n") {
		name, _, _ := strings.Cut(stack, " [")
		names[name] = true
	}
	return names
}
