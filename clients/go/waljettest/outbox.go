// Package waljettest is for the unit tests of a service. It lists the events and timers that a test has published, and
// runs handlers on them. It needs only the database, with the tables of [waljet.Schema].
//
//	outbox := waljettest.NewOutbox(t, waljetpgx.Database(nil), tx)
//	placeOrder(ctx, tx)
//	if events := outbox.Events(); len(events) != 1 {
//		t.Fatalf("got %v", events)
//	}
//	outbox.Deliver(worker)
//
// Each handler runs in a savepoint of the test's transaction, so nothing is committed. What would fail the attempt in a
// running worker fails the test. A SET LOCAL lasts until the test's transaction ends, unlike in a worker.
//
// Integration tests run with `waljet dev -- go test`, and use [Reset], [Start] and [Wait].
package waljettest

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"example.com/waljet"
	"example.com/waljet/internal/adapter"
	"example.com/waljet/internal/outbox"
)

// An Outbox sees the events and timers that are published after its creation, as far as its transaction sees them. Its
// methods end the test if a statement fails.
type Outbox[Tx any] struct {
	t          testing.TB
	tx         Tx
	statements adapter.Statements
	table      string
	start      struct{ Seq, Time string }
	delivered  map[delivery]bool
	clock      clock
}

// insufficientPrivilege is PostgreSQL's code for "permission denied". The role of a service may only insert events.
const insufficientPrivilege = "42501"

type delivery struct{ consumer, eventID string }

// NewOutbox watches the table public.outbox through tx. database only says which library tx is from, so its pool may be
// nil.
func NewOutbox[Tx any](t testing.TB, database waljet.Database[Tx], tx Tx) *Outbox[Tx] {
	t.Helper()
	return NewOutboxOfTable(t, database, tx, outbox.DefaultTable)
}

// NewOutboxOfTable is like [NewOutbox], for another table with the same columns, such as "billing.outbox".
func NewOutboxOfTable[Tx any](t testing.TB, database waljet.Database[Tx], tx Tx, table string) *Outbox[Tx] {
	t.Helper()
	quoted, err := outbox.QuotedTable(table)
	if err != nil {
		t.Fatal(err)
	}
	o := &Outbox[Tx]{t: t, tx: tx, statements: database.Statements(tx), table: quoted, delivered: map[delivery]bool{}}
	if err := o.query(&o.start, fmt.Sprintf(selectStart, quoted)); err != nil {
		t.Fatalf("could not read the outbox: %v", o.explain(err))
	}
	return o
}

// Events returns the events in the order in which they were published. [waljet.Decode] reads their payloads. They have
// the headers that a relay with default settings sends.
func (o *Outbox[Tx]) Events() []waljet.Envelope {
	o.t.Helper()
	var rows []row
	if err := o.query(&rows, fmt.Sprintf(selectEvents, o.table), o.start.Seq); err != nil {
		o.t.Fatalf("could not read the outbox: %v", o.explain(err))
	}
	events := make([]waljet.Envelope, len(rows))
	for n, row := range rows {
		events[n] = row.envelope()
	}
	return events
}

// Deliver gives each worker the events that it has not had, also those that handlers publish meanwhile. It returns the
// events that had a handler. If a handler fails, so does the test.
func (o *Outbox[Tx]) Deliver(workers ...*waljet.Worker[Tx]) []waljet.Envelope {
	o.t.Helper()
	events, err := o.TryDeliver(workers...)
	if panicked := (*waljet.PanicError)(nil); errors.As(err, &panicked) {
		o.t.Fatalf("%v\n%s", err, panicked.Stack)
	} else if err != nil {
		o.t.Fatal(err)
	}
	return events
}

// TryDeliver is like [Outbox.Deliver], but stops at the first handler that fails, and returns its error. The next call
// gives that event again only after [waljet.RetryLater] or [waljet.Pause].
func (o *Outbox[Tx]) TryDeliver(workers ...*waljet.Worker[Tx]) ([]waljet.Envelope, error) {
	o.t.Helper()
	var all []waljet.Envelope
	for {
		before := len(all)
		for _, worker := range workers {
			events, err := o.deliverTo(worker)
			if all = append(all, events...); err != nil {
				return all, err
			}
		}
		if len(all) == before {
			return all, nil
		}
	}
}

// deliverTo works off the events that exist now.
func (o *Outbox[Tx]) deliverTo(worker *waljet.Worker[Tx]) (all []waljet.Envelope, err error) {
	o.t.Helper()
	wasDelivered := func(event waljet.Envelope) bool { return o.delivered[delivery{worker.Name(), event.ID}] }
	for pending := o.Events(); ; {
		pending = slices.DeleteFunc(pending, wasDelivered)
		events, err := worker.Rehearse(o.t.Context(), o.tx, pending...)
		if len(events) == 0 {
			return all, err
		}
		for _, event := range events {
			o.delivered[delivery{worker.Name(), event.ID}] = !errors.As(err, new(*waljet.RetryLaterError))
		}
		if err != nil {
			return all, fmt.Errorf("worker %s, event %s of %s: %w", worker.Name(), events[0].Type, events[0].AggregateID, err)
		}
		all = append(all, events...)
	}
}

// Timers returns the timers that wait, the next one first.
func (o *Outbox[Tx]) Timers() []Timer {
	o.t.Helper()
	var rows []row
	if err := o.query(&rows, selectTimers, o.start.Time); err != nil {
		o.t.Fatalf("could not read the timers: %v", outbox.WithHint(err))
	}
	timers := make([]Timer, len(rows))
	for n, row := range rows {
		timers[n] = Timer{Envelope: row.envelope(), Key: row.Key, DueAt: row.DueAt, Every: row.Every, wait: row.DueAt.Sub(row.SetAt)}
	}
	return o.clock.inOrder(timers)
}

// Advance lets time pass for the timers, and returns the events of those that have fired.
//
// It delivers to the workers first, and again after each timer. So a handler can cancel a later timer, or set one that
// fires in the same call. No real clock moves: a timer waits for as long as its time was away when it was set. One that
// is set again for the very same time waits for the next call. A repeating timer fires at each of its times.
func (o *Outbox[Tx]) Advance(length time.Duration, workers ...*waljet.Worker[Tx]) []waljet.Envelope {
	o.t.Helper()
	if length < 0 || length > outbox.LongestDelay {
		o.t.Fatalf("the time to pass is %v; expected 0 to 100 years", length)
	}
	o.clock.beginStep(length)
	hasFired := map[string]bool{}
	for {
		o.Deliver(workers...)
		timer, err := o.clock.goToNext(o.Timers())
		if err != nil {
			o.t.Fatal(err)
		}
		if timer == nil {
			return slices.DeleteFunc(o.Events(), func(event waljet.Envelope) bool { return !hasFired[event.ID] })
		}
		take := takeSingle
		if timer.Every != "" {
			take = takeRepeating
		}
		if err := o.statements.Exec(o.t.Context(), fmt.Sprintf(fireTimer, take, o.table), timer.ID); err != nil {
			o.t.Fatalf("could not fire the timer %s: %v", timer.Type, o.explain(err))
		}
		hasFired[timer.ID] = true
	}
}

// explain adds what to do about an error of a statement on the table.
func (o *Outbox[Tx]) explain(err error) error {
	switch adapter.SQLState(err) {
	case insufficientPrivilege:
		return fmt.Errorf("%w\nhint: connect as the owner of the table, or: GRANT SELECT ON %s TO the role of the tests", err, o.table)
	// The table is missing, has other columns, or is a view that takes no rows.
	case "42P01", "42703", "42804", "23502", "0A000", "55000":
		return fmt.Errorf("expected a table %s with the columns of waljet's outbox: %w\nhint: run waljet.Schema() in the "+
			"database of the tests. With a table of your own, read it through a view (docs/workers/testing.md), or test "+
			"with: waljet dev -- go test", o.table, err)
	}
	return err
}

func (o *Outbox[Tx]) query(into any, sql string, args ...any) error {
	text, err := o.statements.Text(o.t.Context(), sql, args...)
	if err != nil {
		return err
	}
	return json.Unmarshal([]byte(text), into)
}
