package waljet_test

import (
	"context"
	"encoding/json"
	"log/slog"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/nats-io/nats.go"

	"example.com/waljet"
	"example.com/waljet/internal/adapter"
	"example.com/waljet/internal/protocol"
)

// No test measures time. This only ends one that would wait for ever.
const patience = 2 * time.Minute

// A stage has a worker whose dispatcher is played by the test, and whose database accepts every claim.
type stage struct {
	t        *testing.T
	worker   *waljet.Worker[noTx]
	database *fakeDatabase
	log      *lines
	conn     *nats.Conn
	requests *nats.Subscription
	inbox    string
	stop     context.CancelFunc
	result   chan error
}

func newStage(t *testing.T, options ...waljet.WorkerOption) *stage {
	// By default the client gives up after 2 s, which a server on a busy machine can exceed.
	conn := must(nats.Connect(os.Getenv("NATS_URL"), nats.Timeout(patience)))
	s := &stage{t: t, database: &fakeDatabase{}, log: &lines{}, conn: conn}
	t.Cleanup(s.conn.Close)
	s.moveToNewSubject()
	options = append(options, waljet.Logger(slog.New(slog.NewTextHandler(s.log, nil))))
	s.worker = waljet.NewWorker[noTx]("billing", s.database, options...)
	return s
}

func (s *stage) moveToNewSubject() {
	s.requests = must(s.conn.SubscribeSync(nats.NewInbox()))
	wantEqual(s.t, s.conn.Flush(), nil)
	s.database.mu.Lock()
	defer s.database.mu.Unlock()
	s.database.subject = s.requests.Subject
}

func (s *stage) on(eventType string, handle func(context.Context) error, options ...waljet.HandlerOption) {
	waljet.On(s.worker, eventType, func(ctx context.Context, _ anyEvent, _ noTx) error { return handle(ctx) }, options...)
}

// start returns the worker's first request.
func (s *stage) start() protocol.Request {
	ctx, stop := context.WithCancel(context.Background())
	s.stop, s.result = stop, make(chan error, 1)
	go func() {
		s.result <- s.worker.Run(ctx)
		close(s.result)
	}()
	s.t.Cleanup(func() { stop(); <-s.result })
	return s.nextRequest()
}

func (s *stage) nextRequest() (request protocol.Request) {
	message := must(s.requests.NextMsg(patience))
	wantEqual(s.t, json.Unmarshal(message.Data, &request), nil)
	s.inbox = message.Reply
	return request
}

// answers waits for so many.
func (s *stage) answers(count int) map[string]protocol.Answer {
	answers := map[string]protocol.Answer{}
	for deadline := time.Now().Add(patience); len(answers) < count && time.Now().Before(deadline); {
		for _, answer := range s.nextRequest().Answers {
			answers[answer.Task] = answer
		}
	}
	return answers
}

func (s *stage) reply(reply protocol.Reply) {
	wantEqual(s.t, s.conn.Publish(s.inbox, append(must(json.Marshal(reply)), '\n')), nil)
}

func (s *stage) give(tasks ...protocol.Task) {
	s.reply(protocol.Reply{Revision: protocol.Revision, Tasks: tasks})
}

func task(id string, handler int) protocol.Task {
	return protocol.Task{ID: id, Ticket: "1,2", Handler: handler, Events: []protocol.Event{{ID: id, Type: "a.b", Attempt: 1}}}
}

func waitUntil(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("waited in vain for %s", what)
		}
	}
}

type lines struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *lines) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(line)
}

func (l *lines) count(part string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.text.String(), part)
}

type noTx struct{ isLost bool }

func (noTx) Tx() noTx               { return noTx{} }
func (noTx) Discard()               {}
func (noTx) Commit() error          { return nil }
func (tx noTx) Rollback(error) bool { return tx.isLost }

type fakeDatabase struct {
	mu               sync.Mutex
	subject          string
	refusal          error
	losesConnections bool
	// declared has the arguments of the latest declaration.
	declared []any
}

func (d *fakeDatabase) Begin(context.Context, adapter.Plan) (adapter.Transaction[noTx], error) {
	return noTx{d.losesConnections}, nil
}
func (*fakeDatabase) Lend(tx noTx, _ *slog.Logger) (noTx, func() error)  { return tx, tx.Commit }
func (*fakeDatabase) Share(tx noTx, _ *slog.Logger) (noTx, func() error) { return tx, tx.Commit }
func (d *fakeDatabase) Statements(noTx) adapter.Statements               { return d }
func (*fakeDatabase) Pool() (size, inUse int)                            { return 0, 0 }
func (*fakeDatabase) Exec(context.Context, string, ...any) error         { return nil }

func (d *fakeDatabase) Text(_ context.Context, _ string, args ...any) (string, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.declared = args
	return d.subject, d.refusal
}

func (d *fakeDatabase) declaration() []any {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.declared
}

func (d *fakeDatabase) refuse(refusal error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.refusal = refusal
}
