// The exchange with the dispatcher: steps 1 to 3 of the protocol, and stopping.

package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/lib/pq"
	"github.com/nats-io/nats.go"
)

const (
	requestInterval = time.Second     // the protocol allows 2 s
	queueLimit      = time.Second     // a task that has waited so long goes back, so that another worker can run it
	silenceLimit    = 5 * time.Second // after so long without a reply, the subject may be out of date
	declareInterval = 2 * time.Second
)

// Worker runs the handlers of a consumer. Any number of processes can do so.
type Worker struct {
	Name        string
	Start       string // "first" or "new"
	Attempts    int
	Concurrency int
	DB          *sql.DB
	Handlers    []Handler // an event goes to the first one with a matching type
}

// Run works until ctx ends, and then lets the running handlers finish.
func (w *Worker) Run(ctx context.Context, natsURL string) error {
	subject, err := w.declare(ctx)
	for err != nil && isOutage(err) {
		log.Printf("declare consumer %s: %v; retrying", w.Name, err)
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(declareInterval):
		}
		subject, err = w.declare(ctx)
	}
	if err != nil {
		return fmt.Errorf("declare consumer %s: %w", w.Name, err)
	}
	// Without a buffer: a request that has waited for the end of an outage is out of date.
	conn, err := nats.Connect(natsURL, nats.RetryOnFailedConnect(true), nats.MaxReconnects(-1),
		nats.ReconnectBufSize(-1), nats.PingInterval(2*time.Second))
	if err != nil {
		return fmt.Errorf("connect to NATS: %w", err)
	}
	defer conn.Close()

	s := session{
		worker: w, conn: conn, subject: subject, inbox: nats.NewInbox(), concurrency: w.Concurrency,
		running: map[string]bool{}, finished: make(chan answer, w.Concurrency), declared: make(chan string, 1),
		repliedAt: time.Now(),
	}
	return s.run(ctx)
}

func (w *Worker) declare(ctx context.Context) (subject string, err error) {
	var types []string
	for _, handler := range w.Handlers {
		types = append(types, handler.Types...)
	}
	// In a transaction, because a pooler may give the steps of a prepared statement to different connections.
	tx, err := w.DB.BeginTx(ctx, nil)
	if err != nil {
		return "", err
	}
	defer tx.Rollback()
	const query = "SELECT waljet.add_consumer($1, $2, $3, $4)"
	if err := tx.QueryRowContext(ctx, query, w.Name, pq.Array(types), w.Start, w.Attempts).Scan(&subject); err != nil {
		return "", err
	}
	return subject, tx.Commit()
}

// A session belongs to the goroutine of its method run. Other goroutines reach it through its channels.
type session struct {
	worker         *Worker
	conn           *nats.Conn
	subject, inbox string
	concurrency    int // 0 while it stops
	queue          []task
	running        map[string]bool
	answers        []answer
	finished       chan answer
	declared       chan string
	isDeclaring    bool
	declaredAt     time.Time
	repliedAt      time.Time
}

func (s *session) run(ctx context.Context) error {
	replies := make(chan *nats.Msg, 4096)
	if _, err := s.conn.ChanSubscribe(s.inbox, replies); err != nil {
		return fmt.Errorf("subscribe to the inbox: %w", err)
	}
	ticker := time.NewTicker(requestInterval)
	defer ticker.Stop()

	s.request()
	for stop := ctx.Done(); ; {
		select {
		case message := <-replies:
			s.receive(ctx, message.Data)
		case a := <-s.finished:
			delete(s.running, a.Task)
			s.answers = append(s.answers, a)
		case s.subject = <-s.declared:
			s.isDeclaring, s.declaredAt = false, time.Now()
		case <-stop:
			stop, s.concurrency = nil, 0
			// Until the next tick, there is time for the tasks that are on their way.
			ticker.Reset(requestInterval)
			s.request()
		case <-ticker.C:
			s.request()
			if s.concurrency == 0 && len(s.running) == 0 {
				_ = s.conn.FlushTimeout(time.Second) // a lost answer does no harm
				return nil
			}
			if time.Since(s.repliedAt) > silenceLimit {
				s.declareAgain(ctx)
			}
		}
		s.advanceQueue()
		// Answers that are ready together share a request.
		if len(s.answers) > 0 && len(s.finished) == 0 {
			s.request()
		}
	}
}

func (s *session) receive(ctx context.Context, body []byte) {
	if len(body) == 0 {
		return // the server's "no responders"
	}
	r, err := decodeReply(body)
	if err != nil {
		log.Printf("could not read a reply of the dispatcher: %v", err)
		return
	}
	s.repliedAt = time.Now()
	if r.Error != "" {
		log.Printf("the dispatcher refuses this worker: %s", r.Error)
	}
	if r.Declare {
		s.declareAgain(ctx)
	}
	for _, t := range r.Tasks {
		t.receivedAt = s.repliedAt
		s.queue = append(s.queue, t)
	}
}

// advanceQueue starts the tasks that can start, and returns those that should not wait any longer.
func (s *session) advanceQueue() {
	for ; len(s.queue) > 0; s.queue = s.queue[1:] {
		switch t := s.queue[0]; {
		case s.concurrency == 0 || time.Since(t.receivedAt) > queueLimit:
			s.answers = append(s.answers, answer{Task: t.ID, Outcome: "returned"})
		case len(s.running) < s.concurrency:
			s.running[t.ID] = true
			go func() { s.finished <- s.worker.Handlers[t.Handler].runTask(s.worker.DB, t) }()
		default:
			return
		}
	}
}

func (s *session) request() {
	host, _ := os.Hostname()
	r := request{
		Worker: fmt.Sprintf("%s:%d", host, os.Getpid()), Concurrency: s.concurrency,
		Working: []string{}, Answers: append([]answer{}, s.answers...),
	}
	s.answers = nil
	for _, handler := range s.worker.Handlers {
		r.Handlers = append(r.Handlers, offer{handler.Types, handler.Timeout.Milliseconds()})
	}
	for id := range s.running {
		r.Working = append(r.Working, id)
	}
	for _, t := range s.queue {
		r.Working = append(r.Working, t.ID)
	}
	body, err := json.Marshal(r)
	if err == nil {
		err = s.conn.PublishRequest(s.subject, s.inbox, body)
	}
	if err != nil {
		log.Printf("could not send a request to the dispatcher: %v", err)
	}
}

// declareAgain does not wait for the database, because the requests have to continue.
func (s *session) declareAgain(ctx context.Context) {
	if s.isDeclaring || s.concurrency == 0 || time.Since(s.declaredAt) < declareInterval {
		return
	}
	s.isDeclaring = true
	go func(old string) {
		subject, err := s.worker.declare(ctx)
		if err != nil {
			log.Printf("could not declare the consumer again: %v", err)
			subject = old
		}
		s.declared <- subject
	}(s.subject)
}
