package waljet_test

// The tests of all packages are in this folder, because linking a test program costs more than running these tests.

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"reflect"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	_ "github.com/jackc/pgx/v5/stdlib"

	"example.com/waljet"
	"example.com/waljet/waljetpgx"
	"example.com/waljet/waljetsql"
	"example.com/waljet/waljettest"
)

func TestMain(m *testing.M) {
	if os.Getenv("DATABASE_URL") == "" || os.Getenv("NATS_URL") == "" {
		fmt.Println("these tests need servers and a dispatcher; in the top folder: ./test --clients conformance/test_go.py")
		os.Exit(1)
	}
	m.Run()
}

// A shop is a service with one of the two libraries, and a transaction that is rolled back after the test.
type shop[Tx any] struct {
	t           *testing.T
	database    waljet.Database[Tx]
	tx          Tx
	outbox      *waljettest.Outbox[Tx]
	publishMany func(context.Context, Tx, []waljet.Message) ([]string, error)
	schedule    func(context.Context, Tx, waljet.Message, waljet.Timing) (string, error)
	cancel      func(context.Context, Tx, waljet.TimerName) (bool, error)
}

func pgxShop(t *testing.T) shop[pgx.Tx] {
	pool := must(pgxpool.New(t.Context(), os.Getenv("DATABASE_URL")))
	tx := must(pool.Begin(t.Context()))
	t.Cleanup(func() { _ = tx.Rollback(context.Background()); pool.Close() })
	return shop[pgx.Tx]{
		t, waljetpgx.Database(pool), tx, waljettest.NewOutbox(t, waljetpgx.Database(nil), tx),
		waljetpgx.PublishMany, waljetpgx.Schedule, waljetpgx.Cancel,
	}
}

func sqlShop(t *testing.T) shop[*sql.Tx] {
	db := must(sql.Open("pgx", os.Getenv("DATABASE_URL")))
	tx := must(db.Begin())
	t.Cleanup(func() { _, _ = tx.Rollback(), db.Close() })
	return shop[*sql.Tx]{
		t, waljetsql.Database(db), tx, waljettest.NewOutbox(t, waljetsql.Database(nil), tx),
		waljetsql.PublishMany, waljetsql.Schedule, waljetsql.Cancel,
	}
}

func withBothLibraries(t *testing.T, withPgx func(shop[pgx.Tx]), withSQL func(shop[*sql.Tx])) {
	t.Run("pgx", func(t *testing.T) { withPgx(pgxShop(t)) })
	t.Run("sql", func(t *testing.T) { withSQL(sqlShop(t)) })
}

func (s shop[Tx]) exec(tx Tx, sql string) error {
	return s.database.Statements(tx).Exec(s.t.Context(), sql)
}

func (s shop[Tx]) text(sql string) string {
	return must(s.database.Statements(s.tx).Text(s.t.Context(), sql))
}

// publish writes events of these types for order 1.
func (s shop[Tx]) publish(tx Tx, eventTypes ...string) {
	for _, eventType := range eventTypes {
		must(s.publishMany(s.t.Context(), tx, []waljet.Message{{Type: eventType, AggregateID: "1"}}))
	}
}

func typesOf(events []waljet.Envelope) string {
	var types []string
	for _, event := range events {
		types = append(types, event.Type)
	}
	return strings.Join(types, " ")
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func wantEqual[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}
}

func wantError(t *testing.T, err error, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if err == nil || !strings.Contains(err.Error(), part) {
			t.Errorf("got the error %v; want one with %q", err, part)
		}
	}
}

// wantType returns err for further checks.
func wantType[E error](t *testing.T, err error) error {
	t.Helper()
	if !errors.As(err, new(E)) {
		t.Errorf("got the error %v; want a %v", err, reflect.TypeFor[E]())
	}
	return err
}

// watchWarnings collects what the default logger writes until the test ends.
func watchWarnings(t *testing.T) *lines {
	warnings, before := &lines{}, log.Writer()
	log.SetOutput(warnings)
	t.Cleanup(func() { log.SetOutput(before) })
	return warnings
}
