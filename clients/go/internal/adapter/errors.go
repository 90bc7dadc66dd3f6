package adapter

import (
	"errors"
	"strings"
)

// The mistakes with which a handler fails its attempt.
var (
	ErrEnded = errors.New("the handler has ended its transaction; " +
		"remove its Commit or Rollback, since the worker commits when the handler returns nil")
	ErrIgnored = errors.New("the handler has ignored an error of SQL, which ends the transaction; " +
		"return that error, or put a savepoint around the statement")
	ErrUnfinished = errors.New("the handler has returned before all its statements had ended; " +
		"close all rows and batches, and wait for each goroutine that uses tx")
	ErrClosed = errors.New("the handler has closed its connection, or has ended the context of a running statement")
)

// The reasons for which a worker cannot run with a database.
var (
	ErrNoPool       = errors.New("the pool of the database is nil")
	ErrWrongAdapter = errors.New("the adapter's Begin or Unwrap has returned nil without an error")
)

// A LostError says that the server or the network has ended a connection. That costs the event no attempt.
type LostError struct{ Err error }

func (e *LostError) Error() string { return e.Err.Error() }
func (e *LostError) Unwrap() error { return e.Err }

// SQLState returns PostgreSQL's code of the error, or "" if the server has not sent it.
func SQLState(err error) string {
	var server interface{ SQLState() string }
	if errors.As(err, &server) {
		return server.SQLState()
	}
	// The driver of bun and older versions of lib/pq offer only the fields of PostgreSQL's protocol.
	const fieldOfCode = 'C'
	var ofBun interface{ Field(byte) string }
	if errors.As(err, &ofBun) {
		return ofBun.Field(fieldOfCode)
	}
	var ofPq interface{ Get(byte) string }
	if errors.As(err, &ofPq) {
		return ofPq.Get(fieldOfCode)
	}
	return ""
}

// ExplainGuard returns the handler's mistake for which a statement on the guard has failed, or else err.
func ExplainGuard(err error) error {
	const failedTransaction, guardIsMissing = "25P02", "34000"
	switch SQLState(err) {
	case failedTransaction:
		return ErrIgnored
	case guardIsMissing:
		return ErrEnded
	}
	return err
}

// EndsConnection reports whether the error of one of our own statements means that its connection is gone.
func EndsConnection(err error) bool {
	const idleForTooLong = "25P03"
	code := SQLState(err)
	return code == "" || code == idleForTooLong || strings.HasPrefix(code, "08") || strings.HasPrefix(code, "57P")
}

// ErrRevoked is in the cause with which the context of a transaction ends after the loss of its ticket.
var ErrRevoked = errors.New("the transaction was lost in a takeover or a failover")
