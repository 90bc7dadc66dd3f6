package waljet

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"example.com/waljet/internal/protocol"
)

const (
	tickEvery = 200 * time.Millisecond
	// A task that has not started after so long goes back to the dispatcher.
	longestWait = time.Second
	// While more tasks wait than are answered, answers are collected for so long, and share a request.
	longestCollection = 20 * time.Millisecond
	// A worker with hanging handlers is not alive if it could claim nothing for so long.
	stuckAfter = 30 * time.Second
	// At the end, a goroutine that was given up has so long to notice that.
	lastPatience = time.Second

	// With the longest reasons, so many still fit the default max_payload of NATS.
	answersInARequest = 80
	// So many handlers may go on after their time limit without taking the place of another one. Otherwise the attempts
	// of one event that hangs would stop the whole worker.
	sparePlaces = 64
)

// A performer is a consumer with any type of transaction.
type performer interface {
	declareInTime(ctx context.Context, patience time.Duration, result chan<- declaration)
	perform(ctx context.Context, task protocol.Task, stopping <-chan struct{}, report func(protocol.Answer))
	revoke(task string)
	isPoolFull() bool
	warnAboutSmallPool()
}

// A session is one run of a worker. It belongs to the goroutine of its method run, which others reach through channels.
type session struct {
	settings workerSettings
	consumer performer
	offers   []protocol.Offer
	encode   func(protocol.State) []byte
	log      *slog.Logger
	health   *health
	broker   *broker
	queue    queue

	// Each channel has room for all that may be sent, so no goroutine waits for a session that has ended.
	finished   chan protocol.Answer
	declared   chan declaration
	goroutines sync.WaitGroup
	isStuck    atomic.Bool

	subject                              string
	mustDeclare, isDeclaring             bool
	isAskedToDeclare, hasFailedToDeclare bool
	isRequestDue, isStopping             bool
	// refusal is the error with which the session ends.
	refusal error
	// state is what was logged last. It is empty while the dispatcher answers.
	state                                 string
	tickedAt, sentAt, heardAt, declaredAt time.Time
}

func newSession[Tx any](c *consumer[Tx]) *session {
	identity, now := c.identity(), time.Now()
	return &session{
		settings: c.workerSettings, consumer: c, offers: identity.Handlers, encode: identity.Encoder(),
		log: c.log, health: c.health, broker: newBroker(c.workerSettings, c.log),
		queue:    queue{running: map[string]queued{}},
		finished: make(chan protocol.Answer, c.concurrency), declared: make(chan declaration, 1),
		mustDeclare: true, state: "starting", tickedAt: now, heardAt: now,
	}
}

func (s *session) run(ctx context.Context) error {
	s.consumer.warnAboutSmallPool()
	if err := s.broker.open(); err != nil {
		return err
	}
	defer s.awaitGoroutines()
	defer s.broker.close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	s.work(ctx)
	// Twice, since tasks may be on their way while the dispatcher learns that this worker stops.
	for range 2 {
		for len(s.broker.replies) > 0 {
			s.receive((<-s.broker.replies).Data)
		}
		s.send()
		s.broker.flush()
	}
	return s.refusal
}

// work returns when the session stops and its last handler has an answer.
func (s *session) work(ctx context.Context) {
	stop, forHandlers := ctx.Done(), context.WithoutCancel(ctx)
	tick := time.NewTimer(0)
	defer tick.Stop()
	var collection <-chan time.Time

	for !s.isStopping || len(s.queue.running) > 0 {
		select {
		case <-stop:
			stop = nil
			s.log.Info("stopping when the running handlers have finished")
			s.stop(nil)
		case message := <-s.broker.replies:
			s.receive(message.Data)
		case answer := <-s.finished:
			s.queue.finish(answer)
			s.isRequestDue = s.isRequestDue || answer.Pause
		case result := <-s.declared:
			s.noteDeclaration(ctx, result)
		case <-collection:
			collection = nil
			s.isRequestDue = s.isRequestDue || len(s.queue.answers) > 0
		case <-tick.C:
			s.tick(ctx)
			// By the clock, so that the dispatcher wakes up once for many idle workers.
			tick.Reset(time.Until(time.Now().Truncate(tickEvery).Add(tickEvery)))
		}
		s.startTasks(forHandlers)

		answers := len(s.queue.answers)
		if s.isRequestDue || (answers > 0 && answers >= len(s.queue.waiting) && len(s.finished) == 0) {
			s.send()
		} else if answers > 0 && collection == nil {
			collection = time.After(longestCollection)
		}
	}
}

func (s *session) stop(refusal error) {
	s.queue.announceShutdown()
	s.refusal = cmp.Or(s.refusal, refusal)
	s.isStopping, s.isRequestDue = true, true
	s.queue.giveBackAll()
}

func (s *session) concurrency() int {
	if s.isStopping {
		return 0
	}
	taken := max(0, int(s.health.hanging.Load())-sparePlaces)
	return max(0, s.settings.concurrency-taken)
}

func (s *session) startTasks(ctx context.Context) {
	for {
		task, isFound := s.queue.next(s.concurrency())
		if !isFound {
			return
		}
		s.goroutines.Go(func() {
			s.consumer.perform(ctx, task.Task, task.stopping, func(answer protocol.Answer) { s.finished <- answer })
		})
	}
}

func (s *session) tick(ctx context.Context) {
	now := time.Now()
	if gap := now.Sub(s.tickedAt); gap > s.settings.maxSilence {
		s.log.Warn("this worker was silent for longer than MaxSilence, so the dispatcher has ended its transactions; "+
			"the process was frozen, or had no CPU", "silence", gap.Round(time.Second))
	}
	s.tickedAt = now
	if err := s.broker.open(); err != nil {
		s.broker.report(err)
	}
	s.broker.reportRefusal()
	s.queue.giveBack(func(task queued) bool { return now.Sub(task.receivedAt) > longestWait })
	// More often until a dispatcher answers, so that work begins soon after it has found the consumer.
	s.isRequestDue = s.isRequestDue || now.Unix() != s.sentAt.Unix() || s.state != ""

	// Handlers that hang can take all places, or all connections of the pool.
	canWork := s.concurrency() > 0 && s.health.timeWithoutClaims() <= stuckAfter
	s.isStuck.Store(!s.isStopping && !canWork && s.health.hanging.Load() > 0)

	s.declareIfDue(ctx)
}

func (s *session) receive(body []byte) {
	// Without a body, it is the server's "no responders".
	if len(body) == 0 {
		return
	}
	reply, err := protocol.ReadReply(body, len(s.offers))
	if err != nil {
		s.change(slog.LevelError, "could not read a reply of the dispatcher: "+oneLine(err))
		return
	}
	s.heardAt = time.Now()
	s.mustDeclare = s.mustDeclare || reply.Declare
	s.isAskedToDeclare = reply.Declare
	if reply.Revision < protocol.Revision {
		if !s.isStopping {
			s.stop(&SetupError{
				Err: fmt.Errorf("the dispatcher has revision %d of the worker protocol, but this library needs at least %d",
					reply.Revision, protocol.Revision),
				Hint: "run `waljet init` of this library's release for this database, and upgrade all dispatchers to that release",
			})
		}
	} else if reply.Error != "" {
		s.change(slog.LevelError, "the dispatcher refuses this worker: "+reply.Error)
	} else if s.state != "" {
		s.state = ""
		s.log.Info("the dispatcher answers")
	}
	if reply.Recall {
		s.queue.giveBackAll()
	}
	for _, id := range reply.Revoked {
		s.queue.announceStop(id)
		s.consumer.revoke(id)
	}
	for _, task := range reply.Tasks {
		offer := s.offers[task.Handler]
		s.queue.waiting = append(s.queue.waiting, queued{task, cmp.Or(offer.Name, offer.Types[0]), s.heardAt, nil})
	}
	if s.isStopping {
		s.queue.giveBackAll()
	}
}

// send keeps the answers while NATS is away.
func (s *session) send() {
	s.isRequestDue = false
	for s.subject != "" && s.broker.isConnected() {
		state := protocol.State{Concurrency: s.concurrency()}
		state.Answers, state.Working = s.queue.takeAnswers(answersInARequest)
		s.broker.send(s.subject, s.encode(state))
		s.sentAt = time.Now()
		if len(s.queue.answers) == 0 {
			return
		}
	}
}

// change logs a state once, however long it lasts.
func (s *session) change(level slog.Level, state string) {
	if state != s.state {
		s.state = state
		s.log.Log(context.Background(), level, state)
	}
}

// awaitGoroutines does not wait for ever, because a handler may ignore the end of its context.
func (s *session) awaitGoroutines() {
	haveEnded := make(chan struct{})
	go func() {
		s.goroutines.Wait()
		close(haveEnded)
	}()
	select {
	case <-haveEnded:
	case <-time.After(lastPatience):
	}
}
