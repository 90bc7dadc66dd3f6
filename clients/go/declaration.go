package waljet

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"

	"example.com/waljet/internal/adapter"
)

const addConsumer = `SELECT waljet.add_consumer(
	$1::text, ARRAY(SELECT json_array_elements_text($2::text::json)), $3::text, $4::text::integer%s)`

const mostTriesOnStandbys = 8

// declare makes the consumer and its types known in the database, and returns the subject for requests.
func (c *consumer[Tx]) declare(ctx context.Context) (subject string, err error) {
	patterns := make([]string, len(c.routes))
	for n, route := range c.routes {
		patterns[n] = route.pattern
	}
	start := "first"
	if c.startsAtNew {
		start = "new"
	}
	sql, args := fmt.Sprintf(addConsumer, ""), []any{
		c.name, jsonArray(patterns), start, strconv.Itoa(cmp.Or(c.attempts, defaultAttempts)),
	}
	if c.stream != "" {
		sql, args = fmt.Sprintf(addConsumer, ", $5::text"), append(args, c.stream)
	}

	// After a failover, all idle connections of the pool may lead to the former primary. Each try discards one.
	for range mostTriesOnStandbys {
		if subject, err = c.queryAlone(ctx, sql, args); !mayBeStandby(adapter.SQLState(err)) {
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
func explainDeclaration(err error, stream string) error {
	if errors.Is(err, context.DeadlineExceeded) {
		err = errors.New("the database did not answer in time")
	}
	switch {
	case errors.Is(err, adapter.ErrNoPool), errors.Is(err, adapter.ErrWrongAdapter):
		return &InvalidError{err}
	case errors.Is(err, adapter.ErrUnreadableDriver):
		return &SetupError{err, "use the driver of pgx, lib/pq or bun; a wrapper around it has to wrap its errors with %w"}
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
		if stream != "" {
			hint = "the option Stream needs the tables of waljet 0.3.0; " + hint
		}
	case "42501":
		hint = "let the role of the worker call it: waljet init --consumer --grant-to ROLE"
	case "22023":
		hint = "correct the worker's options"
	case "WJ004", "WJ005", "WJ006":
		// The server's message ends with its hint.
	default:
		return err
	}
	return &SetupError{err, hint}
}

func isMistake(err error) bool {
	return errors.As(err, new(*SetupError)) || errors.As(err, new(*InvalidError))
}
