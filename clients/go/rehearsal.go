package waljet

import (
	"context"
	"fmt"
	"strings"

	"example.com/waljet/internal/adapter"
)

// Rehearse is for tests, and the package [example.com/waljet/waljettest] is built on it. It calls the handler of the
// first of these events that has one, and returns the events of that call: one, a batch, or none.
//
// The handler runs in a savepoint of tx, with its wrappers. What would fail the attempt in a running worker is returned
// as an error. Time limits, the inbox and limits such as [Rate] do not apply.
func (w *Worker[Tx]) Rehearse(ctx context.Context, tx Tx, events ...Envelope) ([]Envelope, error) {
	c, err := w.consumer()
	if err != nil {
		return nil, fmt.Errorf("worker %s: %w", w.settings.name, err)
	}
	c.database, c.hasInbox = savepoints[Tx]{c.database, tx}, false
	a := &attempt[Tx]{consumer: c, claimSQL: guardInTest}
	for _, event := range events {
		h := c.handlerOf(event.Type)
		if h == nil {
			continue
		}
		if a.handler != nil && (h != a.handler || len(a.events) == h.batch) {
			break
		}
		a.handler, a.events = h, append(a.events, event)
	}
	if a.handler == nil {
		return nil, nil
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	return a.events, a.run(ctx)
}

// handlerOf has the rule by which the dispatcher chooses a handler.
func (c *consumer[Tx]) handlerOf(eventType string) *handler[Tx] {
	for _, route := range c.routes {
		if matches(route.pattern, eventType) {
			return route.handler
		}
	}
	return nil
}

func matches(pattern, text string) bool {
	head, rest, hasStar := strings.Cut(pattern, "*")
	if !hasStar {
		return pattern == text
	}
	text, hasHead := strings.CutPrefix(text, head)
	parts := strings.Split(rest, "*")
	for _, part := range parts[:len(parts)-1] {
		var isFound bool
		if _, text, isFound = strings.Cut(text, part); !isFound {
			return false
		}
	}
	return hasHead && strings.HasSuffix(text, parts[len(parts)-1])
}

const (
	// It is like the guard of waljet.claim, for which a test has no ticket: COMMIT reads this cursor, and so fails.
	guardInTest = "DECLARE waljet_guard CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()"

	// A commit would check the deferred constraints. The rollback defers them again.
	checkConstraints = "SAVEPOINT waljet_check; SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK TO SAVEPOINT waljet_check"
)

// savepoints is a database whose transactions are savepoints in the transaction of a test.
type savepoints[Tx any] struct {
	adapter.Database[Tx]
	outer Tx
}

func (s savepoints[Tx]) Begin(ctx context.Context, plan adapter.Plan) (adapter.Transaction[Tx], error) {
	outer := s.Statements(s.outer)
	if err := outer.Exec(ctx, "SAVEPOINT waljet_handler; "+plan.First); err != nil {
		return nil, err
	}
	lent, takeBack := s.Lend(s.outer, plan.Log)
	return &savepoint[Tx]{ctx, outer, plan, lent, takeBack}, nil
}

type savepoint[Tx any] struct {
	ctx      context.Context
	outer    adapter.Statements
	plan     adapter.Plan
	lent     Tx
	takeBack func() error
}

func (s *savepoint[Tx]) Tx() Tx { return s.lent }

func (s *savepoint[Tx]) Commit() error {
	err := s.takeBack()
	if err == nil {
		err = s.outer.Exec(s.ctx, s.plan.Last+"; "+checkConstraints+"; RELEASE SAVEPOINT waljet_handler")
	}
	if err != nil {
		s.Rollback(nil)
	}
	return err
}

func (s *savepoint[Tx]) Discard() { s.Rollback(nil) }

func (s *savepoint[Tx]) Rollback(error) (isLost bool) {
	// A statement that the handler has left behind still has the connection.
	if s.takeBack() != adapter.ErrUnfinished {
		// If this fails, the handler has ended the test's transaction, and its own error says more.
		_ = s.outer.Exec(s.ctx, "ROLLBACK TO SAVEPOINT waljet_handler; RELEASE SAVEPOINT waljet_handler")
	}
	return false
}
