package worker

import (
	"bufio"
	"cmp"
	"context"
	"database/sql"
	"database/sql/driver"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"

	"example.com/waljet"
	"example.com/waljet/waljetpgx"
)

// orders is the payload, which says what the handler is to do.
type orders struct {
	Show, Context, Answer, Afterwards, Pause bool
	Do, Hold, Hang, Until, Secret            string
	Sleep, After                             seconds
	Provider                                 int
	Relents, Lasts                           bool
	Times                                    *int
	Read, Number                             any
	Timers                                   []struct {
		Payload int
		At      time.Time
		Key     string
		Replace bool
	}
	// Only test_go_drivers.py gives these orders. See query.
	Query, Then string
	Within      seconds
	InLoop      bool `json:"in_loop"`
}

type event = waljet.Event[orders]

// An Effect is a row of the table effect.
type Effect struct {
	Consumer, EventID, Worker string
	Attempt, Batch            int
	Seen                      *string
}

var failingStatements = map[string]string{
	"violate": "INSERT INTO effect (seen) VALUES ('%s')",
	"miscast": "SELECT '%s'::text::integer",
}

type tenantKey struct{}

type unprintable struct{}

func (unprintable) Error() string    { panic(unprintable{}) }
func (unprintable) SQLState() string { panic(unprintable{}) }

func wrap[Tx any](ctx context.Context, call waljet.Call[Tx], next func(context.Context) error) error {
	first := call.Events[0]
	if len(call.Events) == 1 && first.TenantID != "" {
		earlier, _ := ctx.Value(tenantKey{}).(string)
		ctx = context.WithValue(ctx, tenantKey{}, earlier+first.TenantID)
	}
	if next(ctx) != nil {
		fmt.Println("around", first.ID)
	}
	return nil
}

type handler[Tx any] struct{ Library[Tx] }

func (h handler[Tx]) single(ctx context.Context, e event, tx Tx) error {
	return h.batch(ctx, []event{e}, tx)
}

func (h handler[Tx]) typed(ctx context.Context, e waljet.Event[struct {
	Total int `json:"total"`
}], tx Tx) error {
	return h.single(ctx, event{Envelope: e.Envelope}, tx)
}

func (h handler[Tx]) batch(ctx context.Context, events []event, tx Tx) error {
	for _, e := range events {
		insert := func() error { return h.insert(ctx, tx, e, len(events)) }
		orders, err := begin(e)
		if err == nil {
			err = insert()
		}
		if err == nil && orders.Query != "" {
			err = h.query(ctx, tx, orders)
		}
		if err == nil {
			err = setTimers(ctx, tx, e)
		}
		if statement, fails := failingStatements[orders.Do]; err == nil && fails {
			err = h.Exec(ctx, tx, fmt.Sprintf(statement, orders.Secret))
		}
		if err == nil {
			err = follow(ctx, e, orders)
		}
		if err != nil {
			return err
		}
		h.misbehave(ctx, tx, orders.Do, insert)
	}
	return nil
}

func (h handler[Tx]) withoutTx(ctx context.Context, e event, db *waljet.Access[Tx]) error {
	// So that a call which has not noticed its timeout can still store its answer.
	insert := func(tx Tx) error { return h.insert(context.WithoutCancel(ctx), tx, e, 1) }
	orders, err := begin(e)
	if err == nil && orders.Read == "write" {
		err = db.Read(insert)
	} else if err == nil && orders.Read != nil {
		err = db.Read(func(tx Tx) error { return h.Exec(ctx, tx, "SELECT 1") })
	}
	if err == nil {
		err = follow(ctx, e, orders)
	}
	if err == nil && e.Data.Answer {
		err = db.Finish(insert)
	}
	if err == nil && orders.Afterwards {
		err = errors.New("told to fail afterwards")
	}
	return err
}

func setTimers(ctx context.Context, tx any, e event) (err error) {
	for _, timer := range e.Data.Timers {
		message := waljet.Message{Type: "reminder.due", AggregateID: e.ID, Data: timer.Payload}
		timing := waljet.Timing{At: timer.At, Key: timer.Key, Replace: timer.Replace}
		if _, err = waljetpgx.Schedule(ctx, tx.(pgx.Tx), message, timing); err != nil {
			break
		}
	}
	return err
}

// begin reports the call, and returns what the event asks for in this attempt.
func begin(e event) (orders, error) {
	fmt.Println("call", e.ID, e.Attempt)
	err := callProvider(e)
	if _, isBroken := os.LookupEnv("WORKER_BROKEN"); isBroken {
		return orders{Do: "fail"}, err
	}
	if (e.Data.Times != nil && e.Attempt > *e.Data.Times) || (e.Data.Relents && e.IsLastAttempt) {
		return orders{}, err
	}
	return e.Data, err
}

func callProvider(e event) error {
	if e.Data.Provider == 0 {
		return nil
	}
	provider, err := net.Dial("tcp", fmt.Sprint("127.0.0.1:", e.Data.Provider))
	if err != nil {
		return err
	}
	defer provider.Close()
	fmt.Fprintln(provider, e.ID)
	line, _ := bufio.NewReader(provider).ReadString('\n')
	switch word, after, _ := strings.Cut(strings.TrimSpace(line), " "); word {
	case "ok":
		return nil
	case "later":
		return waljet.RetryLater(waljet.RetryAfter(after, 0))
	case "pause":
		return waljet.Pause(waljet.RetryAfter(after, 0))
	}
	return errors.New("the provider has failed")
}

func (h handler[Tx]) insert(ctx context.Context, tx Tx, e event, batch int) error {
	effect := Effect{
		Consumer: os.Getenv("WORKER_CONSUMER"), EventID: e.ID, Worker: os.Getenv("WORKER_NAME"), Attempt: e.Attempt, Batch: batch,
	}
	if tenant, hasTenant := ctx.Value(tenantKey{}).(string); hasTenant && e.Data.Context {
		effect.Seen = &tenant
	}
	if e.Data.Number != nil {
		number := fmt.Sprint(e.Data.Number)
		effect.Seen = &number
	}
	if e.Data.Show {
		fields := show(e)
		effect.Seen = &fields
	}
	if h.Insert != nil {
		return h.Insert(ctx, tx, effect)
	}
	return h.Exec(ctx, tx,
		"INSERT INTO effect (consumer, event_id, worker, attempt, batch, seen) VALUES ($1, $2, $3, $4, $5, $6)",
		effect.Consumer, effect.EventID, effect.Worker, effect.Attempt, effect.Batch, effect.Seen)
}

func show(e event) string {
	fields := map[string]any{
		"id": e.ID, "type": e.Type, "aggregate_type": e.AggregateType, "aggregate_id": e.AggregateID, "tenant_id": nil,
		"schema_version": e.SchemaVersion, "data": json.RawMessage(e.Payload), "payload": string(e.Payload),
		"headers": e.Headers, "committed_at": e.CommittedAt, "attempt": e.Attempt, "is_last_attempt": e.IsLastAttempt,
	}
	if e.TenantID != "" {
		fields["tenant_id"] = e.TenantID
	}
	text, err := json.Marshal(fields)
	Check(err)
	return string(text)
}

// follow waits as the orders say, and returns the error that they ask for.
func follow(ctx context.Context, e event, orders orders) error {
	time.Sleep(orders.Sleep.duration())
	for orders.Lasts && !e.IsStopping() {
		time.Sleep(20 * time.Millisecond)
	}
	for (isMissing(orders.Hold) && ctx.Err() == nil) || isMissing(orders.Hang) {
		time.Sleep(20 * time.Millisecond)
	}
	switch orders.Do {
	case "fail":
		return errors.New("told to fail")
	case "reject":
		return waljet.Reject(errors.New("told to reject"))
	case "later":
		if orders.Until == "" || isMissing(orders.Until) {
			return &waljet.RetryLaterError{After: orders.After.duration(), Pause: orders.Pause}
		}
	case "unprintable":
		return unprintable{}
	case "exit":
		os.Exit(9)
	}
	return nil
}

// query runs a statement, perhaps with a time limit of its own. Then says what the handler makes of the error.
func (h handler[Tx]) query(ctx context.Context, tx Tx, orders orders) error {
	limited, cancel := context.WithTimeout(ctx, cmp.Or(orders.Within.duration(), time.Hour))
	defer cancel()
	var args []any
	if orders.InLoop {
		rows, err := any(tx).(*sql.Tx).QueryContext(ctx, "SELECT generate_series(1, 2)")
		if err != nil {
			return err
		}
		defer rows.Close()
		args = append(args, rows.Next())
	}
	err := h.Exec(limited, tx, orders.Query, args...)
	switch orders.Then {
	case "return":
		return err
	case "query":
		return h.Exec(ctx, tx, "SELECT 1")
	}
	return nil
}

func isMissing(file string) bool {
	if file == "" {
		return false
	}
	_, err := os.Stat(file)
	return err != nil
}

// misbehave ignores all errors.
func (h handler[Tx]) misbehave(ctx context.Context, tx Tx, deed string, insert func() error) {
	switch deed {
	case "swallow":
		_ = h.Exec(ctx, tx, "SELECT 1/0")
	case "commit", "rollback", "close":
		_, _ = h.End(ctx, tx, deed), insert()
	case "unawaited":
		hasBegun := make(chan struct{})
		go func() {
			_, _ = h.Exec(ctx, tx, "SELECT pg_sleep($1)", announcing(sync.OnceFunc(func() { close(hasBegun) }))), insert()
		}()
		<-hasBegun
	}
}

// announcing is the parameter 0.2, which says when its statement has begun.
type announcing func()

func (announce announcing) Value() (driver.Value, error) {
	announce()
	return "0.2", nil
}
