package waljet_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"example.com/waljet"
)

type anyEvent = waljet.Event[any]

func workerWith[Tx any](s shop[Tx], handle func(context.Context, Tx) error) *waljet.Worker[Tx] {
	worker := waljet.NewWorker("billing", s.database, waljet.Logger(slog.New(slog.DiscardHandler)))
	waljet.On(worker, "order.created", func(ctx context.Context, _ anyEvent, tx Tx) error { return handle(ctx, tx) })
	return worker
}

// attempt delivers one event to this handler, and returns the result.
func attempt[Tx any](s shop[Tx], handle func(context.Context, Tx) error) error {
	s.publish(s.tx, "order.created")
	_, err := s.outbox.TryDeliver(workerWith(s, handle))
	return err
}

func TestAnAttemptThatGoesWrongLeavesNothing(t *testing.T) {
	withBothLibraries(t, anAttemptThatGoesWrongLeavesNothing, anAttemptThatGoesWrongLeavesNothing)
}

func anAttemptThatGoesWrongLeavesNothing[Tx any](s shop[Tx]) {
	wantEqual(s.t, s.exec(s.tx, "CREATE TEMP TABLE invoice (n integer UNIQUE DEFERRABLE INITIALLY DEFERRED)"), nil)
	for reason, deed := range map[string]func(Tx) error{
		"told to fail":            func(Tx) error { return errors.New("told to fail") },
		"panic: told to panic":    func(Tx) error { panic("told to panic") },
		"ignored an error of SQL": func(tx Tx) error { _ = s.exec(tx, "SELECT 1/0"); return nil },
		"duplicate key":           func(tx Tx) error { return s.exec(tx, "INSERT INTO invoice VALUES (1)") },
	} {
		wantError(s.t, attempt(s, func(_ context.Context, tx Tx) error {
			wantEqual(s.t, s.exec(tx, "INSERT INTO invoice VALUES (1)"), nil)
			return deed(tx)
		}), reason)
		wantEqual(s.t, s.text("SELECT count(*)::text FROM invoice"), "0")
	}
	ignored := attempt(s, func(_ context.Context, tx Tx) error { _ = s.exec(tx, "SELECT 1/0"); return nil })
	wantEqual(s.t, errors.Is(ignored, waljet.ErrSQLErrorIgnored), true)
	ended := attempt(s, func(_ context.Context, tx Tx) error { return s.exec(tx, "COMMIT") })
	wantEqual(s.t, errors.Is(ended, waljet.ErrTxEnded), true)
}

func TestAHandlerWithPgxCannotMisuseItsTransaction(t *testing.T) {
	for name, test := range map[string]struct {
		reason string
		deed   func(context.Context, pgx.Tx)
	}{
		"commit":   {"has ended", func(ctx context.Context, tx pgx.Tx) { _ = tx.Commit(ctx) }},
		"rollback": {"has ended", func(ctx context.Context, tx pgx.Tx) { _ = tx.Rollback(ctx) }},
		"rows":     {"close all rows", func(ctx context.Context, tx pgx.Tx) { _, _ = tx.Query(ctx, "SELECT 1") }},
		"row":      {"close all rows", func(ctx context.Context, tx pgx.Tx) { tx.QueryRow(ctx, "SELECT 1") }},
		"batch":    {"close all rows", func(ctx context.Context, tx pgx.Tx) { tx.SendBatch(ctx, &pgx.Batch{}) }},
		"two at once": {"was busy", func(ctx context.Context, tx pgx.Tx) {
			first, _ := tx.Query(ctx, "SELECT 1")
			second, _ := tx.Query(ctx, "SELECT 2")
			_, err := pgx.CollectRows(second, pgx.RowTo[int])
			wantError(t, err, "was busy")
			first.Close()
		}},
	} {
		t.Run(name, func(t *testing.T) {
			wantError(t, attempt(pgxShop(t), func(ctx context.Context, tx pgx.Tx) error {
				test.deed(ctx, tx)
				return nil
			}), test.reason)
		})
	}
}

func TestAHandlerWithSQLCannotMisuseItsTransaction(t *testing.T) {
	for name, test := range map[string]struct {
		reason string
		deed   func(*sql.Tx)
	}{
		"commit":   {"has ended", func(tx *sql.Tx) { wantError(t, tx.Commit(), "WJ003") }},
		"rollback": {"has ended", func(tx *sql.Tx) { _ = tx.Rollback() }},
		"rows":     {"close all rows", func(tx *sql.Tx) { _, _ = tx.Query("SELECT generate_series(1, 3)") }},
	} {
		t.Run(name, func(t *testing.T) {
			wantError(t, attempt(sqlShop(t), func(_ context.Context, tx *sql.Tx) error {
				test.deed(tx)
				return nil
			}), test.reason)
		})
	}
}

func TestAllOfPgxWorksInAHandlerAndNothingAfterIt(t *testing.T) {
	s := pgxShop(t)
	wantEqual(t, s.exec(s.tx, "CREATE TEMP TABLE invoice (n integer)"), nil)
	var kept pgx.Tx
	wantEqual(t, attempt(s, func(ctx context.Context, tx pgx.Tx) error {
		kept = tx
		wantError(t, pgx.BeginFunc(ctx, tx, func(tx pgx.Tx) error { return s.exec(tx, "SELECT 1/0") }), "by zero")
		wantEqual(t, pgx.BeginFunc(ctx, tx, func(tx pgx.Tx) error { return s.exec(tx, "INSERT INTO invoice VALUES (1)") }), nil)
		must(tx.CopyFrom(ctx, pgx.Identifier{"invoice"}, []string{"n"}, pgx.CopyFromRows([][]any{{2}})))
		must(tx.Prepare(ctx, "add", "INSERT INTO invoice VALUES ($1)"))
		batch := &pgx.Batch{}
		batch.Queue("add", 3)
		wantEqual(t, tx.SendBatch(ctx, batch).Close(), nil)
		wantEqual(t, tx.QueryRow(ctx, "SELECT 1 WHERE false").Scan(new(int)), pgx.ErrNoRows)
		rows, _ := tx.Query(ctx, "SELECT n FROM invoice ORDER BY n")
		wantEqual(t, must(pgx.CollectRows(rows, pgx.RowTo[int])), []int{1, 2, 3})
		return nil
	}), nil)
	wantError(t, s.exec(kept, "INSERT INTO invoice VALUES (4)"), "after its handler had ended")
}

func TestAHandlerWithoutATransactionReadsAndFinishes(t *testing.T) {
	withBothLibraries(t, aHandlerWithoutATransactionReadsAndFinishes, aHandlerWithoutATransactionReadsAndFinishes)
}

func aHandlerWithoutATransactionReadsAndFinishes[Tx any](s shop[Tx]) {
	read := func(tx Tx) error { return s.exec(tx, "SELECT 1") }
	write := func(tx Tx) error {
		_, err := s.publishMany(s.t.Context(), tx, []waljet.Message{{Type: "order.paid", AggregateID: "1"}})
		return err
	}
	try := func(handle func(*waljet.Access[Tx]) error) error {
		worker := waljet.NewWorker("payment", s.database)
		waljet.OnWithoutTx(worker, "*", func(_ context.Context, _ anyEvent, db *waljet.Access[Tx]) error { return handle(db) })
		_, err := worker.Rehearse(s.t.Context(), s.tx, waljet.Envelope{Type: "order.created"})
		return err
	}
	wantError(s.t, try(func(db *waljet.Access[Tx]) error { return db.Read(write) }), "read-only")
	wantError(s.t, try(func(db *waljet.Access[Tx]) error {
		return db.Read(func(Tx) error { _ = db.Finish(write); return nil })
	}), "Read is still running")
	wantError(s.t, try(func(db *waljet.Access[Tx]) error {
		_ = db.Finish(func(tx Tx) error { return errors.Join(write(tx), errors.New("told to fail")) })
		return nil
	}), "told to fail")
	wantEqual(s.t, typesOf(s.outbox.Events()), "")

	wantEqual(s.t, try(func(db *waljet.Access[Tx]) error {
		err := errors.Join(db.Read(read), db.Read(read), db.Finish(write))
		wantError(s.t, db.Finish(write), "one call of Finish")
		return err
	}), nil)
	wantEqual(s.t, typesOf(s.outbox.Events()), "order.paid")
}

func TestAWrapperCannotMakeAnEventDoneWithoutItsHandler(t *testing.T) {
	type next = func(context.Context) error
	s := pgxShop(t)
	for reason, test := range map[string]struct {
		result error
		wrap   func(context.Context, next)
	}{
		"told to fail":       {errors.New("told to fail"), func(ctx context.Context, next next) { _ = next(ctx) }},
		"before the handler": {nil, func(context.Context, next) {}},
		"twice":              {nil, func(ctx context.Context, next next) { _, _ = next(ctx), next(ctx) }},
		"panic: in wrapper":  {nil, func(context.Context, next) { panic("in wrapper") }},
	} {
		worker := workerWith(s, func(context.Context, pgx.Tx) error { return test.result })
		worker.Around(func(ctx context.Context, _ waljet.Call[pgx.Tx], next next) error { return next(ctx) })
		worker.Around(func(ctx context.Context, _ waljet.Call[pgx.Tx], next next) error { test.wrap(ctx, next); return nil })
		_, err := worker.Rehearse(t.Context(), s.tx, waljet.Envelope{Type: "order.created"})
		wantError(t, err, reason)
	}
}

type validOrder struct{ Total int }

func (o *validOrder) Validate() error {
	if o.Total <= 0 {
		return errors.New("total is not positive")
	}
	return nil
}

func TestAPayloadThatDoesNotFitIsRejected(t *testing.T) {
	for payload, reason := range map[string]string{`{"total": "5"}`: "of type int", `{}`: "not positive", `<xml>`: "not fit"} {
		_, err := waljet.Decode[validOrder](waljet.Envelope{Payload: []byte(payload)})
		wantError(t, err, "rejected", reason)
		_, err = waljet.Decode[*validOrder](waljet.Envelope{Payload: []byte(payload)})
		wantError(t, err, "rejected", reason)
	}
	_, err := waljet.Decode[*validOrder](waljet.Envelope{})
	wantError(t, err, "rejected", "missing")
	wantEqual(t, string(must(waljet.Decode[[]byte](waljet.Envelope{Payload: []byte("<xml>")})).Data), "<xml>")
}

type account struct {
	Level   int8
	Since   time.Time
	Address netip.Addr
	Limit   int `json:",string"`
	Cards   map[string]int
	Owners  []*account `json:"owned_by"`
	Notes   any
	Secret  string
	Balance float64
}

func (a account) Validate() error {
	return fmt.Errorf("the secret %s (%[1]q) and the balance %v are bad", a.Secret, a.Balance)
}

func TestTheReasonForARefusedPayloadHasNoValueOfIt(t *testing.T) {
	for payload, reason := range map[string]string{
		`{"Level": 4711}`:                         "Level has a JSON number, which is no value of type int8",
		`{"Since": "2026-01-01T4711"}`:            "in Since",
		`{"Address": "x4711"}`:                    "in Address",
		`{"Limit": "x4711"}`:                      "Limit",
		`{"Cards": {"4711": "x4711"}}`:            "Cards",
		`{"owned_by": [{"level": 4711}]}`:         "owned_by.Level has a JSON number",
		`{"owned_by": [{"Cards": {"4711": ""}}]}`: "owned_by.Cards has a JSON string",
		`{"Notes": {"4711": 1e4711}}`:             "Notes has a JSON number",
		`{"Secret": "x\"4711\n"}`:                 `the secret *** ("***")`,
		`{"Balance": 47110000000000000000000.50}`: "the balance ***",
		`{"Secret": "a", "Balance": 4711}`:        "the secret *** (\"***\") and the balance *** are bad",
		`4711x`:                                   "not JSON",
	} {
		_, err := waljet.Decode[account](waljet.Envelope{Payload: []byte(payload)})
		wantError(t, wantType[*waljet.PayloadError](t, err), "rejected", reason)
		if strings.Contains(err.Error(), "711") {
			t.Errorf("for %s, got %v", payload, err)
		}
	}
}

func TestEachEventGoesToOneHandlerOfEachWorker(t *testing.T) {
	s := pgxShop(t)
	var calls []string
	note := func(name string) func(context.Context, []anyEvent, pgx.Tx) error {
		return func(_ context.Context, events []anyEvent, tx pgx.Tx) error {
			calls = append(calls, fmt.Sprint(name, len(events)))
			if name == "exact" {
				s.publish(tx, "mail.wanted")
			}
			return nil
		}
	}
	mail, billing := waljet.NewWorker("mail", s.database), waljet.NewWorker("billing", s.database)
	waljet.OnBatch(mail, "mail.wanted", 1, note("mail"))
	waljet.OnBatch(billing, "o*.*ed", 2, note("pattern"), waljet.AlsoOn("cart.left"))
	waljet.OnBatch(billing, "order.created", 1, note("exact"))
	s.publish(s.tx, "order.shipped", "order.paid", "cart.left", "order.closed", "order.created")

	s.outbox.Deliver(mail, billing)
	wantEqual(t, calls, []string{"pattern2", "pattern1", "exact1", "mail1"})
	wantEqual(t, typesOf(s.outbox.Deliver(mail, billing)), "")
}

func TestAnEventComesAgainAfterRetryLater(t *testing.T) {
	s := pgxShop(t)
	wantError(t, attempt(s, func(context.Context, pgx.Tx) error { return waljet.RetryLater(time.Hour) }), "again in 1h")
	wantEqual(t, typesOf(s.outbox.Deliver(workerWith(s, func(context.Context, pgx.Tx) error { return nil }))), "order.created")
}

func TestTimePassesForTimers(t *testing.T) {
	withBothLibraries(t, timePassesForTimers, timePassesForTimers)
}

func timePassesForTimers[Tx any](s shop[Tx]) {
	set := func(tx Tx, eventType string, timing waljet.Timing) error {
		_, err := s.schedule(s.t.Context(), tx, waljet.Message{Type: eventType, AggregateID: "1"}, timing)
		return err
	}
	tonight := waljet.Timing{At: time.Now().Add(10 * time.Hour)}
	worker := waljet.NewWorker("reminders", s.database)
	waljet.On(worker, "report.due", func(_ context.Context, _ anyEvent, tx Tx) error { return set(tx, "report.due", tonight) })
	waljet.On(worker, "order.overdue", func(ctx context.Context, _ anyEvent, tx Tx) error {
		must(s.cancel(ctx, tx, waljet.TimerName{Type: "order.forgotten", AggregateID: "1"}))
		return set(tx, "order.lost", waljet.Timing{Delay: time.Hour})
	})
	wantEqual(s.t, errors.Join(
		set(s.tx, "report.due", tonight),
		set(s.tx, "order.forgotten", waljet.Timing{Delay: 3 * time.Hour}),
		set(s.tx, "order.overdue", waljet.Timing{Delay: 2 * time.Hour}),
	), nil)

	wantEqual(s.t, typesOf(s.outbox.Advance(time.Hour, worker)), "")
	wantEqual(s.t, typesOf(s.outbox.Advance(time.Hour, worker)), "order.overdue")
	wantEqual(s.t, typesOf(s.outbox.Advance(22*time.Hour, worker)), "order.lost report.due")
	wantEqual(s.t, typesOf(s.outbox.Advance(24*time.Hour, worker)), "report.due")
}
