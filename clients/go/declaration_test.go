package waljet_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"log/slog"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"example.com/waljet"
	"example.com/waljet/waljetsql"
)

// uniqueName is for a consumer, and for the aggregate type of its events. test_go.py removes such consumers.
func uniqueName() string { return "example-" + rand.Text() }

func commitEvents(t *testing.T, db *sql.DB, messages ...waljet.Message) {
	tx := must(db.Begin())
	must(waljetsql.PublishMany(t.Context(), tx, messages))
	wantEqual(t, tx.Commit(), nil)
}

func TestAnEventOfANewTypeCountsAsSoonAsDeclareHasReturned(t *testing.T) {
	db := openSQL(t)
	name := uniqueName()
	handled := make(chan string, 3)
	release := func(kinds ...string) *waljet.Worker[*sql.Tx] {
		worker := waljet.NewWorker(name, waljetsql.Database(db))
		for _, kind := range kinds {
			waljet.On(worker, name+kind, func(_ context.Context, event anyEvent, _ *sql.Tx) error {
				handled <- event.Type
				return nil
			})
		}
		return worker
	}
	wantEqual(t, release(".old").Declare(t.Context()), nil)
	second := release(".old", ".new")
	wantEqual(t, second.Declare(t.Context()), nil)
	commitEvents(t, db, waljet.Message{Type: name + ".new", AggregateID: "1"}, waljet.Message{Type: name + ".old", AggregateID: "1"})

	runInBackground(t, second)
	waitUntil(t, "an event", func() bool { return len(handled) > 0 })
	wantEqual(t, <-handled, name+".new")
}

func TestDeclareWaitsThroughAnOutageButNotThroughAMistake(t *testing.T) {
	t.Parallel()
	s := newStage(t)
	wantError(t, wantType[*waljet.InvalidError](t, s.worker.Declare(t.Context())), "has no handler")
	s.on("a.b", succeed)
	s.database.refuse(&pgconn.PgError{Code: "42501"})
	wantError(t, wantType[*waljet.SetupError](t, s.worker.Declare(t.Context())), "--grant-to")

	s.database.refuse(errors.New("the server is away"))
	ctx, cancel := context.WithCancel(t.Context())
	impatient, patient := make(chan error), make(chan error)
	go func() { impatient <- s.worker.Declare(ctx) }()
	go func() { patient <- s.worker.Declare(t.Context()) }()
	waitUntil(t, "the warnings", func() bool { return s.log.count("the server is away; trying again") == 2 })
	cancel()
	wantEqual(t, errors.Is(<-impatient, context.Canceled), true)
	s.database.refuse(nil)
	wantEqual(t, <-patient, nil)
}

func TestANewConsumerSaysHowManyOldEventsItGets(t *testing.T) {
	db := openSQL(t)
	shop := uniqueName()
	paid := waljet.Message{Type: shop + ".was_paid", AggregateID: "1"}
	commitEvents(t, db, paid, paid, paid, waljet.Message{Type: shop + ".was-paid", AggregateID: "1"})
	declare := func(name string, hasTx bool, options ...waljet.WorkerOption) *lines {
		log := &lines{}
		options = append(options, waljet.Logger(slog.New(slog.NewTextHandler(log, nil))))
		worker := waljet.NewWorker(name, waljetsql.Database(db), options...)
		if hasTx {
			waljet.On(worker, shop+".was_*", func(context.Context, anyEvent, *sql.Tx) error { return nil })
		} else {
			waljet.OnWithoutTx(worker, shop+".was_*", func(context.Context, anyEvent, *waljet.Access[*sql.Tx]) error { return nil })
		}
		wantEqual(t, worker.Declare(t.Context()), nil)
		return log
	}
	wantEqual(t, declare(shop, false).count("about 3 old events"), 1)
	wantEqual(t, declare(uniqueName(), false, waljet.Stream("SHIPPING")).count("all old events that the stream has"), 1)
	wantEqual(t, declare(uniqueName(), true).count("about 3 old events"), 1)
	for why, log := range map[string]*lines{
		"exists":          declare(shop, false),
		"starts at new":   declare(uniqueName(), false, waljet.StartAtNew()),
		"starts at first": declare(uniqueName(), false, waljet.StartAtFirst()),
	} {
		if log.count("old events") > 0 {
			t.Errorf("a consumer that %s has warned", why)
		}
	}
}
