package waljet

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"example.com/waljet/internal/adapter"
)

// The call of set_config evaluates to "first", and tells the function that the user has not chosen it.
const addConsumer = `SELECT waljet.add_consumer(
	$1::text, ARRAY(SELECT json_array_elements_text($2::text::json)),
	coalesce(nullif($3::text, ''), set_config('waljet.default_start', 'first', true)), $4::text::integer,
	nullif($5::text, ''), ARRAY(SELECT json_array_elements_text($6::text::json)))`

const mostTriesOnStandbys = 8

// Declare returns when the worker's types are declared in the database. The handlers get all events from that moment
// on. Add all handlers before the call.
// [Worker.Run] declares the types, too, but does not tell when.
//
// Declare needs neither NATS nor a dispatcher. It waits through an outage of the database until ctx ends, and then
// returns the error of ctx. Its other errors are those of [Worker.Run].
func (w *Worker[Tx]) Declare(ctx context.Context) error {
	consumer, err := w.consumer()
	if err == nil {
		w.hasDeclared.Store(true)
		err = consumer.declareUntilDone(ctx)
	}
	if err != nil {
		return fmt.Errorf("worker %s: %w", w.settings.name, err)
	}
	return nil
}

func (c *consumer[Tx]) declareUntilDone(ctx context.Context) error {
	var logged string
	for {
		result := make(chan declaration, 1)
		go c.declareInTime(ctx, databasePatience, result)
		err := (<-result).err
		if err == nil {
			return nil
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err = explainDeclaration(err); isMistake(err) {
			return err
		}
		if line := oneLine(err) + "; trying again"; line != logged {
			logged = line
			c.log.Warn(line)
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(declareEvery):
		}
	}
}

// declareInTime sends one result. It does so at its time limit even if the driver goes on waiting for a connection.
func (c *consumer[Tx]) declareInTime(ctx context.Context, patience time.Duration, result chan<- declaration) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	isInTime := context.AfterFunc(ctx, func() { result <- declaration{err: ctx.Err()} })
	subject, err := c.declare(ctx)
	if isInTime() {
		result <- declaration{subject, err}
	}
}

// declaredTypes returns all types, and those of them that also get their earlier events.
func (c *consumer[Tx]) declaredTypes() (patterns, fromFirst []string) {
	// A nil slice would become null in JSON, and not an empty array.
	fromFirst = []string{}
	for _, route := range c.routes {
		patterns = append(patterns, route.pattern)
		if route.handler.isFromFirst {
			fromFirst = append(fromFirst, route.pattern)
		}
	}
	return patterns, fromFirst
}

// declare makes the consumer and its types known in the database, and returns the subject for requests.
func (c *consumer[Tx]) declare(ctx context.Context) (subject string, err error) {
	patterns, fromFirst := c.declaredTypes()
	args := []any{
		c.name, jsonArray(patterns), c.start, strconv.Itoa(cmp.Or(c.attempts, defaultAttempts)),
		c.stream, jsonArray(fromFirst),
	}

	// After a failover, all idle connections of the pool may lead to the former primary. Each try discards one.
	for range mostTriesOnStandbys {
		if subject, err = c.queryAlone(ctx, addConsumer, args); !mayBeStandby(adapter.SQLState(err)) {
			break
		}
	}
	return subject, err
}

// queryAlone runs a query in a transaction of its own, and discards the connection if it fails.
func (c *consumer[Tx]) queryAlone(ctx context.Context, sql string, args []any) (string, error) {
	tx, err := c.database.Begin(ctx, adapter.Plan{Log: c.log})
	if err != nil {
		return "", err
	}
	text, err := c.database.Statements(tx.Tx()).Text(ctx, sql, args...)
	if err != nil {
		tx.Discard()
		return "", err
	}
	return text, tx.Commit()
}

// explainDeclaration returns a [SetupError] or an [InvalidError] if waiting does not fix the error.
func explainDeclaration(err error) error {
	if errors.Is(err, context.DeadlineExceeded) {
		err = errors.New("the database did not answer in time")
	}
	if errors.Is(err, adapter.ErrNoPool) || errors.Is(err, adapter.ErrWrongAdapter) {
		return &InvalidError{err}
	}
	err = fmt.Errorf("could not call waljet.add_consumer: %w", err)
	var hint string
	switch adapter.SQLState(err) {
	case "3D000":
		hint = "create the database, or correct its name in the worker's database URL"
	case "28000", "28P01":
		hint = "correct the role and the password of the worker's database URL, or the server's pg_hba.conf"
	case "3F000", "42883":
		hint = "run the service's migrations, or: waljet init --consumer"
	case "42501":
		hint = "let the role of the worker call it: waljet init --consumer --grant-to ROLE"
	case "22023":
		hint = "correct the worker's options"
	case "WJ004", "WJ005", "WJ006":
		// The server's message ends with its hint.
	case readOnly, notSupported:
		return fmt.Errorf("%w; %s", err, severalHostsHint)
	default:
		return err
	}
	return &SetupError{err, hint}
}

func isMistake(err error) bool {
	return errors.As(err, new(*SetupError)) || errors.As(err, new(*InvalidError))
}
