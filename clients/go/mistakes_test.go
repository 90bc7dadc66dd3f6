package waljet_test

import (
	"context"
	"database/sql"
	"fmt"
	"strings"
	"testing"
	"time"

	"example.com/waljet"
	"example.com/waljet/waljetsql"
	"example.com/waljet/waljettest"
)

func TestAnEventThatTheStreamCannotStoreIsWrittenWithAWarning(t *testing.T) {
	s, warnings := sqlShop(t), watchWarnings(t)
	// The first is shorter in PostgreSQL than in Go, and the second is longer.
	must(s.publishMany(t.Context(), s.tx, []waljet.Message{
		{Type: "scan.fits", AggregateID: "1", Data: strings.Repeat(`<",`, 250_000)},
		{Type: "scan.large", AggregateID: "1", Data: make([]int, 360_000)},
	}))
	later := waljet.Message{Type: "scan.later", AggregateID: "1", Data: strings.Repeat("x", 1<<20)}
	must(s.schedule(t.Context(), s.tx, later, waljet.Timing{Delay: time.Hour}))
	wantEqual(t, warnings.count("is too large for the stream, whose limit is 1048576 bytes"), 2)
	wantEqual(t, warnings.count("scan.fits"), 0)
}

func TestATimeThatMeansSomethingElseIsRefused(t *testing.T) {
	s := pgxShop(t)
	s.publish(s.tx, "order.a>b", "cart.cart")
	message := waljet.Message{Type: "rent.due", AggregateID: "1", Headers: map[string]string{"Event-Type": "due"}}
	must(s.schedule(t.Context(), s.tx, message, waljet.Timing{Every: "1 Month"}))
	for reason, timing := range map[string]waljet.Timing{
		"M means minutes":     {Every: "1M"},
		"the time since 1970": {Delay: time.Duration(time.Now().UnixNano())},
	} {
		_, err := s.schedule(t.Context(), s.tx, message, timing)
		wantError(t, wantType[*waljet.InvalidError](t, err), reason)
	}
}

func TestAHandlerAfterDeclareGetsAWarning(t *testing.T) {
	worker, warnings := waljet.NewWorker(uniqueName(), waljetsql.Database(openSQL(t)), waljet.StartAtNew()), watchWarnings(t)
	handle := func(context.Context, anyEvent, *sql.Tx) error { return nil }
	waljet.On(worker, "early.handler", handle)
	wantEqual(t, worker.Declare(t.Context()), nil)
	waljet.On(worker, "late.handler", handle)
	wantEqual(t, warnings.count("after Declare"), 1)
}

// A failingTest keeps the reason of its failure.
type failingTest struct {
	testing.TB
	reason error
}

func (f *failingTest) Fatalf(format string, args ...any) { f.reason = fmt.Errorf(format, args...) }

func TestTheHelpersSayThatTheyNeedTheColumnsOfOurOutbox(t *testing.T) {
	s, test := pgxShop(t), &failingTest{TB: t}
	wantEqual(t, s.exec(s.tx, "CREATE TEMP TABLE own (id serial, topic text)"), nil)
	waljettest.NewOutboxOfTable(test, s.database, s.tx, "own")
	wantError(t, test.reason, "With a table of your own")
}
