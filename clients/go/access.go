package waljet

import (
	"context"
	"errors"
	"sync"

	"example.com/waljet/internal/adapter"
)

var (
	errAccessIsClosed = errors.New("the database was used after its handler had ended; wait for each goroutine that uses it")
	errFinishedTwice  = errors.New("an event has one call of Finish; to read, call Read")
	errFinishInRead   = errors.New("a call of Read is still running; let it return before you call Finish")
)

// An Access opens the transactions of a handler of [OnWithoutTx]. One that is open at the [Timeout] ends then.
type Access[Tx any] struct {
	attempt *attempt[Tx]
	ctx     context.Context

	mu       sync.Mutex
	readings int
	isClosed bool
	// finishing is ErrUnfinished while Finish runs, and then its result.
	finishing error
	hasBegun  bool
}

// Read runs read in a read-only transaction, and returns its error. It can be called any number of times, and does not
// finish the event.
func (db *Access[Tx]) Read(read func(tx Tx) error) error {
	if db.attempt.watched.hasNoticedEnd() {
		return errHandlerIsLate
	}
	if err := db.countReading(+1); err != nil {
		return err
	}
	defer db.countReading(-1)
	ctx, cancel := context.WithCancelCause(db.ctx)
	defer cancel(nil)
	defer db.attempt.onRevocation(func() { cancel(errIsRevoked) })()

	consumer := db.attempt.consumer
	tx, err := consumer.database.Begin(ctx, adapter.Plan{First: "SET TRANSACTION READ ONLY", Log: consumer.log})
	if err != nil {
		return &adapter.LostError{Err: err}
	}
	if err := recovering(func() error { return read(tx.Tx()) }); err != nil {
		if isRevoked(ctx) {
			err = errIsRevoked
		}
		return db.attempt.rollBack(tx, err)
	}
	tx.Rollback(nil)
	return nil
}

// Finish runs write in the transaction that claims the event. What it writes takes effect once, such as the answer of a
// provider. If the handler does not call Finish, the worker claims the event when the handler returns nil.
//
// The event is done when Finish has returned nil, so it is the last step of the handler. A later error is logged, but
// does not bring the event back. If Finish fails, so does the attempt.
func (db *Access[Tx]) Finish(write func(tx Tx) error) error {
	if err := db.beginFinishing(); err != nil {
		return err
	}
	err := db.attempt.transact(db.ctx, func(_ []Envelope, tx Tx) error { return write(tx) })
	db.mu.Lock()
	defer db.mu.Unlock()
	db.finishing = err
	return err
}

func (db *Access[Tx]) countReading(change int) error {
	db.mu.Lock()
	defer db.mu.Unlock()
	if db.isClosed {
		return errAccessIsClosed
	}
	db.readings += change
	return nil
}

func (db *Access[Tx]) beginFinishing() error {
	db.mu.Lock()
	defer db.mu.Unlock()
	switch {
	case db.isClosed:
		db.attempt.consumer.log.Error(errAccessIsClosed.Error())
		return errAccessIsClosed
	case db.attempt.watched.hasNoticedEnd():
		return errHandlerIsLate
	case db.hasBegun:
		return errFinishedTwice
	case db.readings > 0:
		db.hasBegun, db.finishing = true, errFinishInRead
		return errFinishInRead
	}
	db.hasBegun, db.finishing = true, adapter.ErrUnfinished
	return nil
}

// close refuses further transactions. It gets the result of the handler, and returns that of the attempt.
func (db *Access[Tx]) close(result error) error {
	db.mu.Lock()
	defer db.mu.Unlock()
	db.isClosed = true
	// If the handler has ignored the failure of Finish and the event were claimed now, the write would be lost.
	if result == nil || isOutage(db.finishing) {
		return db.finishing
	}
	return result
}

func isOutage(err error) bool {
	return errors.As(err, new(*claimError)) || errors.As(err, new(*adapter.LostError))
}
