package waljet_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/big"
	"net/netip"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel/trace"

	"example.com/waljet"
	"example.com/waljet/waljettest"
)

func TestEventsKeepTheirFieldsAndTheirOrder(t *testing.T) {
	withBothLibraries(t, eventsKeepTheirFieldsAndTheirOrder, eventsKeepTheirFieldsAndTheirOrder)
}

func eventsKeepTheirFieldsAndTheirOrder[Tx any](s shop[Tx]) {
	const text = `Zoë's "$1" \ <😀>`
	messages := []waljet.Message{
		{
			Type: "order.line.added", AggregateID: text, Data: text, TenantID: text, SchemaVersion: 3,
			Headers: map[string]string{"Note": text},
		},
		{Type: "order.paid", AggregateID: "1"},
		{Type: "order.paid", AggregateID: "2", Data: json.RawMessage(`[12345678901234567890.5]`)},
	}
	for n := range 100 {
		messages = append(messages, waljet.Message{Type: "order.created", AggregateID: strconv.Itoa(n)})
	}
	ids := must(s.publishMany(s.t.Context(), s.tx, messages))

	events := s.outbox.Events()
	for n, id := range ids {
		wantEqual(s.t, events[n].ID, id)
	}
	wantEqual(s.t, must(waljet.Decode[string](events[0])).Data, text)
	wantEqual(s.t, events[0], waljet.Envelope{
		ID: ids[0], Type: "order.line.added", AggregateType: "order", AggregateID: text, TenantID: text, SchemaVersion: 3,
		Headers: events[0].Headers, Attempt: 1, Payload: events[0].Payload, CommittedAt: events[0].CommittedAt,
	})
	wantEqual(s.t, events[0].Headers["Note"], text)
	wantEqual(s.t, s.text("SELECT (payload IS NULL AND tenant_id IS NULL)::text FROM outbox WHERE id = '"+ids[1]+"'"), "true")
	wantEqual(s.t, string(events[2].Payload), `[12345678901234567890.5]`)
}

func TestAnotherTableGetsItsOwnEvents(t *testing.T) {
	s := pgxShop(t)
	wantEqual(t, s.exec(s.tx, `CREATE TEMP TABLE "Other-box" (LIKE outbox INCLUDING ALL)`), nil)
	other := waljettest.NewOutboxOfTable(t, s.database, s.tx, "pg_temp.Other-box")
	message := waljet.Message{Type: "order.created", AggregateID: "1", Table: "pg_temp.Other-box"}
	must(s.publishMany(t.Context(), s.tx, []waljet.Message{message}))
	wantEqual(t, []int{len(other.Events()), len(s.outbox.Events())}, []int{1, 0})
}

func TestTheErrorForATableWithOtherColumnsSaysToKeepTheInsert(t *testing.T) {
	for _, change := range []string{"RENAME event_type TO topic", "ALTER id TYPE bigint USING 1"} {
		t.Run(change, func(t *testing.T) {
			s := pgxShop(t)
			wantEqual(t, s.exec(s.tx, "CREATE TEMP TABLE own (LIKE outbox)"), nil)
			wantEqual(t, s.exec(s.tx, "ALTER TABLE own "+change), nil)
			_, err := s.publishMany(t.Context(), s.tx, []waljet.Message{{Type: "a.b", AggregateID: "1", Table: "pg_temp.own"}})
			wantError(t, wantType[*waljet.SetupError](t, err), "keep your own INSERT")
		})
	}
}

// A fatalRecorder keeps the message with which a helper would end a test.
type fatalRecorder struct {
	testing.TB
	message string
}

func (r *fatalRecorder) Fatalf(format string, args ...any) { r.message = fmt.Sprintf(format, args...) }

func TestAnOutboxThatMayNotBeReadNamesTheGrant(t *testing.T) {
	s, recorder := pgxShop(t), &fatalRecorder{TB: t}
	// A view refuses even a superuser in this way.
	refuse := `CREATE FUNCTION pg_temp.refuse() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RAISE insufficient_privilege; END'`
	wantEqual(t, s.exec(s.tx, refuse), nil)
	wantEqual(t, s.exec(s.tx, "CREATE TEMP VIEW denied AS SELECT pg_temp.refuse() AS seq"), nil)
	waljettest.NewOutboxOfTable(recorder, s.database, s.tx, "pg_temp.denied")
	if !strings.Contains(recorder.message, "GRANT SELECT") {
		t.Errorf("got %q", recorder.message)
	}
}

func TestWhatTheRelayCouldNotPublishIsRefusedAtTheCall(t *testing.T) {
	s := pgxShop(t)
	header := func(name, value string) func(*waljet.Message) {
		return func(m *waljet.Message) { m.Headers = map[string]string{name: value} }
	}
	for reason, spoil := range map[string]func(*waljet.Message){
		"two parts with a dot":  func(m *waljet.Message) { m.Type = "created" },
		"without a wildcard":    func(m *waljet.Message) { m.Type = "order.>" },
		"first part once":       func(m *waljet.Message) { m.Type = "cart.Cart.filled" },
		"at its ends":           func(m *waljet.Message) { m.Type = " order.created" },
		"changes the type":      header("Event-Type", "paid"),
		"is empty":              func(m *waljet.Message) { m.AggregateID = "" },
		"more than white space": func(m *waljet.Message) { m.AggregateID = " \u00a0" },
		"line break":            func(m *waljet.Message) { m.AggregateID = "1\n" },
		"valid UTF-8":           func(m *waljet.Message) { m.TenantID = "\xff" },
		"schema version":        func(m *waljet.Message) { m.SchemaVersion = -1 },
		"json.RawMessage":       func(m *waljet.Message) { m.Data = []byte("{}") },
		"written as JSON":       func(m *waljet.Message) { m.Data = math.NaN() },
		"would become {}":       func(m *waljet.Message) { m.Data = struct{ total int }{99} },
		"errorString would":     func(m *waljet.Message) { m.Type, m.Data = "order.failed", []any{"\xff", errors.New("no")} },
		"big.Int would":         func(m *waljet.Message) { m.Data = struct{ Total big.Int }{*big.NewInt(5)} },
		"publish them apart":    func(m *waljet.Message) { m.Table = "other" },
		"no valid name":         header("a:b", ""),
		"is reserved":           header("NATS-Msg-Id", ""),
		"control character":     header("Note", "\u0085"),
		"at most 65535":         header("Note", strings.Repeat("x", 65_535)),
	} {
		messages := []waljet.Message{{Type: "order.created", AggregateID: "1"}, {Type: "order.created", AggregateID: "1"}}
		spoil(&messages[1])
		_, err := s.publishMany(t.Context(), s.tx, messages)
		wantError(t, wantType[*waljet.InvalidError](t, err), reason)
	}
	_, err := s.publishMany(t.Context(), s.tx, []waljet.Message{{Type: "a.b", AggregateID: "1", Table: `a"; --`}})
	wantError(t, err, "without quotes")
	wantEqual(t, len(s.outbox.Events()), 0)
}

func TestAStringThatIsNoUTF8IsPublishedWithOneWarning(t *testing.T) {
	s, warnings := pgxShop(t), watchWarnings(t)
	message := waljet.Message{Type: "order.created", AggregateID: "1", Data: []string{"\xff"}}
	must(s.publishMany(t.Context(), s.tx, []waljet.Message{message, message}))
	wantEqual(t, []int{warnings.count("use a []byte"), len(s.outbox.Events())}, []int{1, 2})
}

func TestAnUnusualTimeIsTakenWithAWarning(t *testing.T) {
	s, warnings := pgxShop(t), watchWarnings(t)
	must(s.schedule(t.Context(), s.tx, waljet.Message{Type: "order.overdue", AggregateID: "1"}, waljet.Timing{Delay: 3600}))
	wantEqual(t, warnings.count("3600 * time.Second"), 1)
	pause := waljet.Pause(time.Duration(time.Now().Add(time.Hour).UnixNano())).(*waljet.RetryLaterError)
	wantEqual(t, pause.After > 0 && pause.After <= time.Hour, true)
}

func TestANewScheduleTakesTheZoneOfAtOrElseGetsAWarning(t *testing.T) {
	s, warnings := pgxShop(t), watchWarnings(t)
	at := time.Date(2026, 3, 1, 0, 0, 0, 0, time.FixedZone("CET", 3600))
	for _, timing := range []waljet.Timing{
		{At: at}, {At: at, Every: "5 minutes"}, {At: at.UTC(), Every: "1 month"}, {At: at, Every: "1 month", Zone: "UTC"},
	} {
		must(s.schedule(t.Context(), s.tx, waljet.Message{Type: "invoice.due", AggregateID: "1"}, timing))
	}
	wantEqual(t, warnings.count("it had other times"), 1)
	// The same id shows that both calls mean the same schedule.
	message := waljet.Message{Type: "invoice.due", AggregateID: "2"}
	timing := waljet.Timing{At: at.In(must(time.LoadLocation("Europe/Berlin"))), Every: "1 month"}
	id := must(s.schedule(t.Context(), s.tx, message, timing))
	timing.Zone = "Europe/Berlin"
	wantEqual(t, must(s.schedule(t.Context(), s.tx, message, timing)), id)
	wantEqual(t, warnings.count("calendar of UTC"), 0)
	must(s.schedule(t.Context(), s.tx, waljet.Message{Type: "invoice.due", AggregateID: "1"}, waljet.Timing{At: at, Every: "1 month"}))
	wantEqual(t, warnings.count("calendar of UTC"), 1)
}

func TestDataThatJSONKeepsGetsNoWarning(t *testing.T) {
	warnings := watchWarnings(t)
	type hidden struct{ Cause error }
	type line struct{ Total int }
	type order struct {
		sync.Mutex
		line
		hidden `json:"-"`
		Cache  error `json:"-"`
		Amount big.Int
		At     time.Time
		Set    map[string]struct{}
	}
	full := &order{
		line: line{5}, hidden: hidden{errors.New("no")}, Cache: errors.New("no"), Amount: *big.NewInt(5), At: time.Now(),
		Set: map[string]struct{}{"a": {}},
	}
	full.Lock()
	s := pgxShop(t)
	for _, data := range []any{full, struct{}{}, big.NewInt(5), []*order{nil}, "\ufffd", netip.IPv6Loopback()} {
		_, err := s.publishMany(t.Context(), s.tx, []waljet.Message{{Type: "order.created", AggregateID: "1", Data: data}})
		wantEqual(t, err, nil)
	}
	wantEqual(t, warnings.count("is lost"), 0)
}

func TestTimersThatCannotWorkAreRefusedAtTheCall(t *testing.T) {
	s := pgxShop(t)
	for reason, timing := range map[string]waljet.Timing{
		"both Delay and At": {Delay: time.Second, At: time.Now()},
		"0 to 100 years":    {Delay: -time.Second},
		"out of range":      {At: time.Now().AddDate(10_000, 0, 0)},
		"in the year 1970":  {At: time.UnixMilli(time.Now().Unix())},
		"both Replace":      {Replace: true, KeepExisting: true},
		"the key":           {Key: "\x00"},
		"set Every":         {Zone: "Europe/Berlin"},
		"Delay and Every":   {Every: "1 day", Delay: time.Hour},
		"with a unit":       {Every: "0 3 * * *"},
	} {
		_, err := s.schedule(t.Context(), s.tx, waljet.Message{Type: "order.overdue", AggregateID: "1"}, timing)
		wantError(t, wantType[*waljet.InvalidError](t, err), reason)
	}
	_, err := s.schedule(t.Context(), s.tx, waljet.Message{Type: "a.b", AggregateID: "1", Table: "other"}, waljet.Timing{})
	wantError(t, err, "has a Table")
	wantEqual(t, len(s.outbox.Timers()), 0)
}

func TestATimerIsReplacedKeptOrCancelled(t *testing.T) {
	withBothLibraries(t, aTimerIsReplacedKeptOrCancelled, aTimerIsReplacedKeptOrCancelled)
}

func aTimerIsReplacedKeptOrCancelled[Tx any](s shop[Tx]) {
	ctx, overdue := s.t.Context(), waljet.Message{Type: "order.overdue", AggregateID: "1", Data: 99}
	at := time.Date(2100, 1, 2, 3, 4, 5, 0, time.FixedZone("", 3600))
	must(s.schedule(ctx, s.tx, overdue, waljet.Timing{Delay: time.Hour}))
	second := must(s.schedule(ctx, s.tx, overdue, waljet.Timing{At: at}))
	kept := must(s.schedule(ctx, s.tx, overdue, waljet.Timing{KeepExisting: true}))
	keyed := must(s.schedule(ctx, s.tx, overdue, waljet.Timing{Delay: time.Hour, Key: "first"}))

	timers := s.outbox.Timers()
	wantEqual(s.t, []string{timers[0].ID, timers[1].ID, kept}, []string{keyed, second, second})
	wantEqual(s.t, []any{timers[1].DueAt.Equal(at), string(timers[1].Payload)}, []any{true, "99"})
	name := waljet.TimerName{Type: "order.overdue", AggregateID: "1", Key: "first"}
	wantEqual(s.t, []bool{must(s.cancel(ctx, s.tx, name)), must(s.cancel(ctx, s.tx, name))}, []bool{true, false})
	wantEqual(s.t, len(s.outbox.Timers()), 1)
}

func TestARepeatingTimerFiresAtEachOfItsTimesForEachTenant(t *testing.T) {
	s := pgxShop(t)
	for tenant, every := range map[string]string{"acme": "1 day", "globex": "36 hours"} {
		message := waljet.Message{Type: "report.due", AggregateID: "daily", TenantID: tenant}
		must(s.schedule(t.Context(), s.tx, message, waljet.Timing{Every: every, Zone: "UTC"}))
	}
	tenants := func(hours time.Duration) (all []string) {
		for _, event := range s.outbox.Advance(hours * time.Hour) {
			all = append(all, event.TenantID)
		}
		return all
	}
	wantEqual(t, [][]string{tenants(23), tenants(25)}, [][]string{nil, {"acme", "globex", "acme"}})
	wantEqual(t, must(s.cancel(t.Context(), s.tx, waljet.TimerName{Type: "report.due", AggregateID: "daily", TenantID: "acme"})), true)
	wantEqual(t, tenants(24), []string{"globex"})
}

func TestAHandlerContinuesTheTraceOfItsProducer(t *testing.T) {
	s := pgxShop(t)
	producer := trace.NewSpanContext(trace.SpanContextConfig{TraceID: trace.TraceID{7}, SpanID: trace.SpanID{8}})
	traced := trace.ContextWithSpanContext(t.Context(), producer)
	must(s.publishMany(traced, s.tx, []waljet.Message{{Type: "order.created", AggregateID: "1"}}))
	s.publish(s.tx, "order.created")

	var traces []trace.TraceID
	worker := workerWith(s, func(ctx context.Context, _ pgx.Tx) error {
		traces = append(traces, trace.SpanContextFromContext(ctx).TraceID())
		return nil
	})
	for _, event := range s.outbox.Events() {
		// The event without a trace must not join that of the worker's own context.
		must(worker.Rehearse(traced, s.tx, event))
	}
	wantEqual(t, traces, []trace.TraceID{{7}, {}})
}
