// One task and its answer: steps 4 and 5 of the protocol.

package main

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	"github.com/lib/pq"
)

// ErrRejected, also wrapped, makes an event a dead letter at once. After any other error, it is tried again.
var ErrRejected = errors.New("rejected")

// claimLimit is the time for getting a connection and claiming, whatever the handler may take.
const claimLimit = 10 * time.Second

// Handler processes the events of some types. What it writes through tx takes effect once.
type Handler struct {
	Types   []string
	Timeout time.Duration
	Run     func(ctx context.Context, event Event, tx *sql.Tx) error
}

// runTask returns at the time limit, even if the handler or the database does not.
func (h Handler) runTask(db *sql.DB, t task) answer {
	// When the context ends, database/sql rolls back, and refuses further statements.
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	limit := time.NewTimer(claimLimit)
	defer limit.Stop()

	var isClaimed atomic.Bool
	result := make(chan answer, 1)
	go func() {
		conn, tx, err := claim(ctx, db, t.Ticket)
		if err != nil && !isAlreadyDone(err) {
			conn, tx, err = claim(ctx, db, t.Ticket)
		}
		if err != nil {
			result <- explain(t, "returned", err)
			return
		}
		defer conn.Close()
		// Waiting for a connection and for the claim is no part of the handler's time.
		limit.Reset(h.Timeout)
		isClaimed.Store(true)
		result <- h.complete(ctx, t, tx)
	}()

	select {
	case a := <-result:
		return a
	case <-limit.C:
		if isClaimed.Load() {
			return explain(t, "timed_out", fmt.Errorf("the handler ran for more than %v", h.Timeout))
		}
		return explain(t, "returned", fmt.Errorf("the database has not answered within %v", claimLimit))
	}
}

// claim discards the connection if it fails, because that connection may lead to a former primary.
func claim(ctx context.Context, db *sql.DB, ticket string) (*sql.Conn, *sql.Tx, error) {
	conn, err := db.Conn(ctx)
	if err != nil {
		return nil, nil, err
	}
	tx, err := conn.BeginTx(ctx, nil)
	if err == nil {
		// Without parameters, it takes one round trip.
		if _, err = tx.ExecContext(ctx, "SELECT waljet.claim("+pq.QuoteLiteral(ticket)+", guard => true)"); err == nil {
			return conn, tx, nil
		}
		_ = tx.Rollback()
	}
	if !isAlreadyDone(err) {
		_ = conn.Raw(func(any) error { return driver.ErrBadConn })
	}
	_ = conn.Close()
	return nil, nil, err
}

// isAlreadyDone reports whether another worker has committed the event.
func isAlreadyDone(err error) bool {
	return sqlState(err) == "WJ001"
}

// complete runs the handler, and ends the transaction.
func (h Handler) complete(ctx context.Context, t task, tx *sql.Tx) answer {
	err := h.call(ctx, t.Events[0], tx)
	if err == nil {
		// It fails if the handler has ended the transaction, or has ignored the error of a statement.
		_, err = tx.ExecContext(ctx, "CLOSE waljet_guard")
	}
	if err == nil {
		if err = tx.Commit(); err == nil {
			return answer{Task: t.ID, Outcome: "done"}
		}
		if sqlState(err) == "" {
			return explain(t, "interrupted", err)
		}
	}
	// Only the rollback tells a broken connection to the database from one of the handler's own.
	switch rollback := tx.Rollback(); {
	case errors.Is(err, ErrRejected):
		return explain(t, "rejected", err)
	case rollback != nil && !errors.Is(rollback, sql.ErrTxDone):
		return explain(t, "interrupted", err)
	default:
		return explain(t, "failed", err)
	}
}

// call keeps the panic that one event causes from ending the work on all others.
func (h Handler) call(ctx context.Context, event Event, tx *sql.Tx) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic: %v", cause)
		}
	}()
	return h.Run(ctx, event, tx)
}

func explain(t task, outcome string, err error) answer {
	log.Printf("event %s: %s: %v", t.Events[0].ID, outcome, err)
	return answer{Task: t.ID, Outcome: outcome, Reason: fmt.Sprintf("%.1000s", err), SQLState: sqlState(err)}
}

func sqlState(err error) string {
	var server *pq.Error
	if errors.As(err, &server) {
		return string(server.Code)
	}
	return ""
}

// isOutage reports whether the database cannot be reached, has no room, or is stopping or starting.
func isOutage(err error) bool {
	state := sqlState(err)
	return state == "" || state[:2] == "08" || state[:2] == "53" || state[:2] == "57"
}
