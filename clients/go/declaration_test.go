package waljet_test

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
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
