package waljetsql

// This file has what differs between drivers, and what database/sql does not show of them.

import (
	"bufio"
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"io"
	"net"
	"os"
	"reflect"
	"slices"
	"time"

	"example.com/waljet/internal/adapter"
	"example.com/waljet/internal/values"
)

// The errors of these drivers have their SQLSTATE, so they need no check that leaves an error in the server's log.
var knownDrivers = []string{"github.com/jackc/pgx/v5/stdlib", "github.com/lib/pq", "github.com/uptrace/bun/driver/pgdriver"}

const provokeError = "SELECT 'waljet checks once whether it can read the errors of this driver'::integer"

// checkDriver warns of a driver that hides SQLSTATE. The worker cannot tell a conflict from a failure, or a refused
// commit from an outage.
func checkDriver(ctx context.Context, db *sql.DB) error {
	kind := reflect.TypeOf(db.Driver())
	if kind != nil && kind.Kind() == reflect.Pointer {
		kind = kind.Elem()
	}
	if kind != nil && slices.Contains(knownDrivers, kind.PkgPath()) {
		return nil
	}
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	_, provoked := conn.ExecContext(ctx, provokeError)
	if adapter.SQLState(provoked) != "" {
		return nil
	}
	// The error may also have come from the network.
	if _, err := conn.ExecContext(ctx, "SELECT 1"); err != nil {
		return err
	}
	values.WarnOnce("the errors of the driver %T have no method SQLState, so a conflict costs an attempt, and a refused "+
		"commit counts as an outage; use the driver of pgx, lib/pq or bun, and let a wrapper wrap errors with %%w", db.Driver())
	return nil
}

// discard closes the connection to the server.
func discard(ctx context.Context, conn *sql.Conn) {
	whileItMayClose(func() {
		// If db takes its connections from another pool, as from that of pgx, closing one only gives it back. But no
		// pool keeps a connection that is inside a transaction.
		_, _ = conn.ExecContext(ctx, "BEGIN")
		_ = conn.Raw(func(any) error { return driver.ErrBadConn })
	})
}

// discardIdle follows a dead connection. The idle ones lead to the same server, and each could hang for 10 s.
func discardIdle(db *sql.DB) {
	for range db.Stats().Idle {
		go func() {
			// The driver may ping the server first. If that takes too long, db closes the connection itself.
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			defer cancel()
			if conn, err := db.Conn(ctx); err == nil {
				_ = conn.Raw(func(any) error { return driver.ErrBadConn })
			}
		}()
	}
}

// A socketState says whether the driver has closed the socket of a connection, or has given it up by itself.
type socketState int

const (
	// socketUnknown is the state behind a wrapper around the driver.
	socketUnknown socketState = iota
	socketOpen
	socketClosed
)

func socketOf(conn *sql.Conn) (state socketState) {
	whileItMayClose(func() {
		_ = conn.Raw(func(inner any) error {
			state = socketOfDriver(inner.(driver.Conn))
			return nil
		})
	})
	return state
}

func socketOfDriver(conn driver.Conn) socketState {
	var isClosed bool
	validator, canValidate := conn.(driver.Validator)
	switch inner := resultOf(conn, "Conn").(type) {
	case interface{ IsClosed() bool }: // pgx
		// Without prepared statements, a statement inside a loop over rows leaves the connection busy for good.
		wire, isKnown := resultOf(inner, "PgConn").(interface{ IsBusy() bool })
		isClosed = inner.IsClosed() || (isKnown && wire.IsBusy())
	case net.Conn: // bun
		isClosed = canValidate && !validator.IsValid()
	default:
		if !canValidate {
			return socketUnknown
		}
		if !validator.IsValid() {
			return socketOfPq(conn)
		}
	}
	if isClosed {
		return socketClosed
	}
	return socketOpen
}

// socketOfPq examines an invalid connection of lib/pq, which gives the same error whatever has broken it.
func socketOfPq(conn driver.Conn) socketState {
	input := fieldOfPq[*bufio.Reader](conn, "buf")
	switch {
	case errors.Is(conn.Close(), net.ErrClosed):
		// It closes the socket only for a context.
		return socketClosed
	case input == nil:
		return socketUnknown
	case input.Buffered() > 0:
		// It has stopped in the middle of an answer, as it does for a statement inside a loop over rows. If the server
		// ends the connection, it reads up to that end.
		return socketClosed
	}
	return socketOpen
}

// fieldOfPq returns a part of a connection for which lib/pq has no method. It is nil behind a wrapper.
func fieldOfPq[T any](conn any, name string) (none T) {
	inner := reflect.Indirect(reflect.ValueOf(conn))
	if inner.Kind() != reflect.Struct || inner.Type().PkgPath() != "github.com/lib/pq" {
		return none
	}
	field := inner.FieldByName(name)
	if !field.CanAddr() || field.Type() != reflect.TypeFor[T]() {
		return none
	}
	return *(*T)(field.Addr().UnsafePointer())
}

// netConnOf returns the socket of a connection that runs no statement. It is nil behind a wrapper.
func netConnOf(conn *sql.Conn) (socket net.Conn) {
	whileItMayClose(func() {
		_ = conn.Raw(func(ofDriver any) error {
			switch inner := resultOf(ofDriver, "Conn").(type) {
			case nil:
				socket = fieldOfPq[net.Conn](ofDriver, "c")
			case net.Conn: // bun
				socket = inner
			default: // pgx
				if wire, isKnown := resultOf(inner, "PgConn").(interface{ Conn() net.Conn }); isKnown {
					socket = wire.Conn()
				}
			}
			return nil
		})
	})
	return socket
}

// resultOf calls a method without parameters, or returns nil. An interface for that method would have to import pgx.
func resultOf(conn any, name string) any {
	method := reflect.ValueOf(conn).MethodByName(name)
	if !method.IsValid() || method.Type().NumIn() != 0 || method.Type().NumOut() != 1 {
		return nil
	}
	return method.Call(nil)[0].Interface()
}

// showsLoss reports whether a handler's error says that the server or the network has ended a connection.
func showsLoss(err error) bool {
	if adapter.SQLState(err) != "" {
		return adapter.EndsConnection(err)
	}
	isOfNetwork := errors.As(err, new(*net.OpError)) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, io.EOF)
	// A driver makes the deadline of its socket from that of the statement.
	return isOfNetwork && !errors.Is(err, os.ErrDeadlineExceeded)
}

// whileItMayClose uses a [sql.Conn] that the end of a context may be closing. Its methods can panic in that moment, and
// nothing is left to do with the connection then.
func whileItMayClose(use func()) {
	defer func() { _ = recover() }()
	use()
}
