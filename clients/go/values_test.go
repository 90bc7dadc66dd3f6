package waljet_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/big"
	"math/rand/v2"
	"os"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"example.com/waljet"
	"example.com/waljet/waljetsql"
	"example.com/waljet/waljettest"
)

// A sample has the usual kinds of values.
type sample struct {
	Text     string
	Integer  int64
	Unsigned uint64
	Float    float64
	Small    float32
	Flag     *bool
	Bytes    []byte
	At       time.Time
	Length   time.Duration
	Amount   *big.Int
	ByText   map[string]string
	ByNumber map[int64]any
	Untyped  any
	Children []sample
}

type dice struct{ *rand.Rand }

func oneOf[T any](d dice, choices ...T) T { return choices[d.IntN(len(choices))] }

func (d dice) text() string {
	var text strings.Builder
	for range 1 + d.IntN(4) {
		text.WriteString(oneOf(d, "a", "7", " ", "Zoë", "😀", `"`, `\`, `\u0000`, "'", "$1", "<&>", "\u2028", "\ufffd", "=?UTF-8?Q?a?=", "null"))
		if d.IntN(150) == 0 {
			text.WriteString(oneOf(d, "\x00", "\xff", "\xed\xa0\x80", "\n"))
		}
	}
	return text.String()
}

func (d dice) float() float64 {
	return oneOf(d, 0, 0.1, d.NormFloat64(), float64(d.Int32()), math.Float64frombits(d.Uint64()), 1e21, math.MaxFloat64, 5e-324)
}

// untyped returns a value for the type any, and what the handler has to get for it.
func (d dice) untyped(depth int) (sent, want any) {
	switch d.IntN(5 + 2*min(depth, 1)) {
	case 0:
		// The last digit makes sure that no float64 is printed like this integer.
		id := (1<<60+d.Int64N(1<<60))/10*10 + 1
		return id, json.Number(fmt.Sprint(id))
	case 1:
		number := d.Int32()
		return number, float64(number)
	case 2:
		if d.IntN(20) == 0 {
			return oneOf[any](d, errors.New("lost"), struct{ total int }{5}, *big.NewInt(5), func() {}, math.NaN()), "a refusal or a warning"
		}
		return nil, nil
	case 3, 4:
		value := oneOf[any](d, d.text(), d.float(), true)
		return value, value
	case 5:
		sent, want := d.untyped(depth - 1)
		return []any{sent, nil}, []any{want, nil}
	}
	key := d.text()
	sent, want = d.untyped(depth - 1)
	return map[string]any{key: sent}, map[string]any{key: want}
}

func (d dice) sample(depth int) (sent, want sample) {
	sent = sample{
		Text: d.text(), Integer: oneOf(d, 0, d.Int64(), math.MinInt64), Unsigned: d.Uint64(), Float: d.float(),
		Small: d.Float32(), Flag: oneOf(d, nil, new(bool)), Bytes: oneOf(d, nil, []byte{}, []byte("\x00\xff")),
		At: time.Unix(d.Int64N(1<<33), d.Int64N(1e9)).UTC(), Length: time.Duration(d.Int64()),
		Amount: new(big.Int).Lsh(big.NewInt(1+d.Int64N(1e9)), d.UintN(200)), ByText: map[string]string{d.text(): d.text()},
	}
	want = sent
	sent.Untyped, want.Untyped = d.untyped(3)
	key := d.Int64()
	sent.ByNumber, want.ByNumber = map[int64]any{}, map[int64]any{}
	sent.ByNumber[key], want.ByNumber[key] = d.untyped(1)
	for range d.IntN(depth + 1) {
		child, wanted := d.sample(depth - 1)
		sent.Children, want.Children = append(sent.Children, child), append(want.Children, wanted)
	}
	return sent, want
}

// WALJET_SEED repeats a run.
func TestAHandlerGetsEachValueAsItWasPublishedAndAsAUnitTestShowsIt(t *testing.T) {
	seed, err := strconv.ParseUint(os.Getenv("WALJET_SEED"), 10, 64)
	if err != nil {
		seed = rand.Uint64N(1e9)
	}
	t.Logf("WALJET_SEED=%d", seed)
	d := dice{rand.New(rand.NewPCG(seed, 0))}

	const count = 200
	db := openSQL(t)
	name := uniqueName()
	handled := make(chan waljet.Envelope, 2*count)
	worker := waljet.NewWorker(name, waljetsql.Database(db), waljet.StartAtNew(), waljet.Concurrency(2))
	waljet.On(worker, name+".*", func(_ context.Context, event waljet.Event[[]byte], _ *sql.Tx) error {
		handled <- event.Envelope
		return nil
	})
	wantEqual(t, worker.Declare(t.Context()), nil)

	tx := must(db.Begin())
	outbox := waljettest.NewOutbox(t, waljetsql.Database(nil), tx)
	published := map[string]waljet.Message{}
	warnings := watchWarnings(t)
	for n := range count {
		sent, want := d.sample(1)
		message := waljet.Message{
			Type: fmt.Sprint(name, ".", oneOf(d, "created", "line.added", "geändert"), n), AggregateID: d.text(), Data: sent,
			TenantID: oneOf(d, "", d.text()), SchemaVersion: 1 + d.IntN(3), Headers: map[string]string{"Note": d.text()},
		}
		if d.IntN(10) == 0 {
			message.Data, want = nil, sample{}
		}
		must(tx.Exec("SAVEPOINT before"))
		// Each event has its own type, since a warning comes once for a type.
		if id, err := waljetsql.Publish(t.Context(), tx, message); err == nil && warnings.count(message.Type+" is lost") == 0 {
			message.Data = want
			published[id] = message
		} else {
			must(tx.Exec("ROLLBACK TO before"))
		}
	}
	if len(published) < count/2 {
		t.Fatalf("only %d of %d events were accepted", len(published), count)
	}
	// Another producer can write headers that are no texts, or that have the name of a column.
	must(tx.Exec(`INSERT INTO outbox (aggregate_type, aggregate_id, event_type, headers)
		VALUES ($1, '1', 'created', '{"a": 1.50, "b": true, "c": null, "aggregate-id": "2", "Tenant-Id": "t", "Event-Type": "x"}')`, name))
	inUnitTest := map[string]waljet.Envelope{}
	for _, event := range outbox.Events() {
		inUnitTest[event.ID] = event
	}
	wantEqual(t, tx.Commit(), nil)

	runInBackground(t, worker)
	waitUntil(t, "all events", func() bool { return len(handled) > len(published) })
	for range len(published) + 1 {
		event := <-handled
		// Only a running worker can stop.
		event.Stopping = nil
		wantEqual(t, withoutCommit(t, inUnitTest[event.ID]), withoutCommit(t, event))
		if want, isFound := published[event.ID]; isFound {
			wantEqual(t, waljet.Message{
				Type: event.Type, AggregateID: event.AggregateID, Data: must(waljet.Decode[sample](event)).Data, TenantID: event.TenantID,
				SchemaVersion: event.SchemaVersion, Headers: map[string]string{"Note": event.Headers["Note"]},
			}, want)
		}
	}
}

var position = regexp.MustCompile(`^\d+:\d+:[0-9A-F]+/[0-9A-F]+:\d+$`)

// withoutCommit checks the form of what only a commit decides, and removes that.
func withoutCommit(t *testing.T, event waljet.Envelope) waljet.Envelope {
	wantEqual(t, event.Headers["Waljet-Commit-Time"], event.CommittedAt.Format("2006-01-02T15:04:05.000000Z07:00"))
	wantEqual(t, position.MatchString(event.Headers["Waljet-Position"]), true)
	event.CommittedAt, event.Headers = time.Time{}, maps.Clone(event.Headers)
	maps.DeleteFunc(event.Headers, func(name, _ string) bool {
		isForNATS := strings.HasPrefix(name, "Nats-Expected-") || strings.HasPrefix(name, "Nats-Batch-")
		return isForNATS || name == "Waljet-Position" || name == "Waljet-Commit-Time"
	})
	return event
}
