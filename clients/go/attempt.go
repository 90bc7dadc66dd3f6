package waljet

import (
	"context"
	"encoding/json"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"example.com/waljet/internal/adapter"
)

// databasePatience is the time for getting a connection and claiming, whatever the handler may take. A commit has at
// least as long.
const databasePatience = 10 * time.Second

// After its ticket was revoked, a handler in a transaction has so long to end by itself.
const revokedPatience = 2 * time.Second

const (
	allowCommit = "CLOSE waljet_guard"
	firstTimes  = `SELECT json_agg(waljet.first_time_exact($1::text, id) ORDER BY n)::text
		FROM json_array_elements_text($2::text::json) WITH ORDINALITY AS event (id, n)`
)

// The causes for which an attempt is given up.
var (
	errHandlerIsLate       = errors.New("the handler's time is over")
	errClaimIsLate   error = &claimError{errors.New("no connection came in time, or the database did not answer the claim")}
	errCommitIsLate  error = &adapter.LostError{Err: errors.New("the database did not answer the commit in time")}
	errIsRevoked     error = &adapter.LostError{Err: adapter.ErrRevoked}
)

// A claimError says that the events could not be claimed. That costs them no attempt.
type claimError struct{ err error }

func (e *claimError) Error() string { return e.err.Error() }
func (e *claimError) Unwrap() error { return e.err }

// An attempt takes the steps for one task: claim, handler and commit.
type attempt[Tx any] struct {
	consumer *consumer[Tx]
	handler  *handler[Tx]
	events   []Envelope
	claimSQL string

	// giveUp is called when a step is late, and ends the context of run. In a test it is nil, and no step has a limit.
	giveUp func(cause error)
	// cancel ends that context, but does not answer the task.
	cancel context.CancelCauseFunc

	// awaited has the cause for giving up while the attempt waits for the database.
	awaited      atomic.Pointer[error]
	hasCommitted atomic.Bool
	isInHandler  atomic.Bool
	// watched is the context of a handler without a transaction.
	watched *watchedContext
	// cuts has a *func() as a key for each transaction that is open, or is being opened.
	cuts sync.Map
	// current is the event of a group whose handler is running or has failed.
	current atomic.Pointer[Envelope]
}

// run returns the error of the handler or of the database. All its transactions end with ctx.
func (a *attempt[Tx]) run(ctx context.Context) error {
	// The methods of a handler's error can panic, too.
	return recovering(func() error {
		if a.handler.group != 0 && len(a.events) > 1 {
			return a.transact(ctx, func(events []Envelope, tx Tx) error { return a.callForEach(ctx, events, tx) })
		}
		return inSpan(ctx, a.consumer.name, a.events, func(ctx context.Context) error {
			if a.handler.withTx == nil {
				return a.runWithoutTx(ctx)
			}
			return a.transact(ctx, func(events []Envelope, tx Tx) error {
				return a.callWithTx(ctx, events, tx)
			})
		})
	})
}

// callForEach gives each event of a group its own span and its own loan of the transaction. So a mistake belongs to the
// event that has made it.
func (a *attempt[Tx]) callForEach(ctx context.Context, events []Envelope, shared Tx) error {
	for n := range events {
		a.current.Store(&events[n])
		one := events[n : n+1 : n+1]
		err := inSpan(ctx, a.consumer.name, one, func(ctx context.Context) error {
			tx, takeBack := a.consumer.database.Share(shared, a.consumer.log)
			err := a.callWithTx(ctx, one, tx)
			if mistake := takeBack(); err == nil {
				return mistake
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	a.current.Store(nil)
	return nil
}

func (a *attempt[Tx]) callWithTx(ctx context.Context, events []Envelope, tx Tx) error {
	return a.call(ctx, Call[Tx]{Events: events, Tx: tx}, func(ctx context.Context) error {
		return a.handler.withTx(ctx, events, tx)
	})
}

func (a *attempt[Tx]) runWithoutTx(ctx context.Context) error {
	// An event that cannot be claimed comes again. Without this trial, its handler would send a mail each time.
	trial, events, err := a.claim(ctx)
	if err != nil {
		return err
	}
	if len(events) == 0 {
		return a.commit(trial)
	}
	stop := a.awaitDatabase(databasePatience, errClaimIsLate)
	isLost := trial.Rollback(nil)
	stop()
	if isLost || ctx.Err() != nil {
		return &claimError{errors.New("the connection was lost after the claim")}
	}

	access := &Access[Tx]{attempt: a, ctx: ctx}
	err = access.close(a.call(ctx, Call[Tx]{Events: events}, func(ctx context.Context) error {
		return a.handler.withoutTx(ctx, events, access)
	}))
	if err != nil || a.hasCommitted.Load() {
		return err
	}
	return a.transact(ctx, func([]Envelope, Tx) error { return nil })
}

// call runs the wrappers and the handler within the handler's time limit.
func (a *attempt[Tx]) call(ctx context.Context, call Call[Tx], handle func(context.Context) error) error {
	if a.giveUp == nil {
		return callWrapped(ctx, a.consumer.wrappers, call, handle)
	}
	whole := ctx
	ctx, cancel := context.WithTimeout(ctx, a.handler.timeout)
	defer cancel()
	ofHandler := ctx
	if a.handler.withTx == nil {
		a.watched = &watchedContext{Context: ctx}
		ofHandler = a.watched
	}
	returned := make(chan struct{})
	defer close(returned)
	stop := context.AfterFunc(ctx, func() {
		if !isRevoked(ctx) {
			isAwaited := a.awaited.Load() != nil && a.isInHandler.Load()
			mayGoOn := a.watched != nil && whole.Err() == nil && !a.hasCommitted.Load() && !isAwaited
			if !mayGoOn || !a.awaitLateCall(returned) {
				a.giveUp(a.causeOfDelay())
			}
			return
		}
		// After an earlier answer, the retry could overlap this call.
		deadline, _ := ctx.Deadline()
		select {
		case <-returned:
		case <-time.After(time.Until(deadline)):
		}
		a.giveUp(errIsRevoked)
	})
	defer stop()
	a.isInHandler.Store(true)
	var err error
	if !isRevoked(ctx) {
		err = callWrapped(ofHandler, a.consumer.wrappers, call, handle)
	}
	a.isInHandler.Store(false)
	// This comes before the check, so that no attempt is given up after it has passed the check.
	stop()
	if isRevoked(ctx) {
		return errIsRevoked
	}
	isDoneInOvertime := err == nil && a.watched != nil && !a.watched.hasNoticedEnd() && whole.Err() == nil
	if ctx.Err() != nil && !isDoneInOvertime {
		return a.causeOfDelay()
	}
	return err
}

// causeOfDelay does not blame a handler without a transaction for the time that its claim or commit takes.
func (a *attempt[Tx]) causeOfDelay() error {
	if cause := a.awaited.Load(); cause != nil {
		return *cause
	}
	return errHandlerIsLate
}

// transact commits the claim together with what work writes. It leaves work out if the inbox knows all events.
func (a *attempt[Tx]) transact(ctx context.Context, work func([]Envelope, Tx) error) error {
	defer a.onRevocation(a.interrupt)()
	tx, events, err := a.claim(ctx)
	if err != nil {
		return err
	}
	// The claim has succeeded just as the attempt was given up.
	if ctx.Err() != nil {
		tx.Rollback(nil)
		return &claimError{ctx.Err()}
	}
	if len(events) > 0 {
		if err := recovering(func() error { return work(events, tx.Tx()) }); err != nil {
			return a.rollBack(tx, err)
		}
	}
	return a.commit(tx)
}

// claim returns an open transaction, and those events that the inbox does not know.
func (a *attempt[Tx]) claim(ctx context.Context) (adapter.Transaction[Tx], []Envelope, error) {
	defer a.awaitDatabase(databasePatience, errClaimIsLate)()
	plan := adapter.Plan{First: a.claimSQL, Last: allowCommit, Log: a.consumer.log}
	tx, err := a.consumer.database.Begin(ctx, plan)
	// Often the connection was only closed while it was idle.
	if err != nil && ctx.Err() == nil && adapter.SQLState(err) != alreadyClaimed {
		tx, err = a.consumer.database.Begin(ctx, plan)
	}
	if err != nil {
		return nil, nil, &claimError{err}
	}
	events, err := a.newEvents(ctx, tx.Tx())
	if err != nil {
		tx.Rollback(nil)
		return nil, nil, &claimError{err}
	}
	a.consumer.health.claimSucceeded()
	return tx, events, nil
}

func (a *attempt[Tx]) newEvents(ctx context.Context, tx Tx) ([]Envelope, error) {
	if !a.consumer.hasInbox {
		return a.events, nil
	}
	ids := make([]string, len(a.events))
	for n, event := range a.events {
		ids[n] = event.ID
	}
	answer, err := a.consumer.database.Statements(tx).Text(ctx, firstTimes, a.consumer.name, jsonArray(ids))
	if err != nil {
		return nil, err
	}
	var isNew []bool
	if err := json.Unmarshal([]byte(answer), &isNew); err != nil {
		return nil, err
	}
	var events []Envelope
	for n, event := range a.events {
		if isNew[n] {
			events = append(events, event)
		}
	}
	return events, nil
}

func (a *attempt[Tx]) commit(tx adapter.Transaction[Tx]) error {
	defer a.awaitDatabase(max(databasePatience, a.handler.timeout), errCommitIsLate)()
	err := tx.Commit()
	a.hasCommitted.Store(err == nil)
	return adapter.ExplainGuard(err)
}

// rollBack returns the handler's error. Only the rollback tells whether a lost connection is behind that error.
func (a *attempt[Tx]) rollBack(tx adapter.Transaction[Tx], err error) error {
	defer a.awaitDatabase(databasePatience, err)()
	isLost := tx.Rollback(err)
	// Drivers close the connection of a statement whose context ends. That is the handler's own doing.
	isCanceled := errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) ||
		errors.Is(err, errHandlerIsLate) || adapter.SQLState(err) == statementCanceled
	switch {
	case errors.As(err, new(*RejectedError)) || longestPostponement(err) != nil:
		// The handler has said what is to happen, whatever has become of its connection.
		return err
	case isLost && !isCanceled:
		return &adapter.LostError{Err: err}
	case adapter.SQLState(err) == commitRefused:
		return adapter.ErrEnded
	}
	return err
}

// revoke follows the loss of the ticket. The server has ended the transaction, but a server that has vanished cannot
// say so.
func (a *attempt[Tx]) revoke() {
	for cut := range a.cuts.Range {
		time.AfterFunc(revokedPatience, func() {
			if _, isOpen := a.cuts.Load(cut); isOpen && !a.hasCommitted.Load() {
				(*cut.(*func()))()
			}
		})
	}
}

// onRevocation lets revoke end a transaction with cut, until stop is called.
func (a *attempt[Tx]) onRevocation(cut func()) (stop func()) {
	a.cuts.Store(&cut, nil)
	return func() { a.cuts.Delete(&cut) }
}

// interrupt ends the context of a revoked attempt. Its answer waits for a running handler, but not for the database.
func (a *attempt[Tx]) interrupt() {
	a.cancel(errIsRevoked)
	if !a.isInHandler.Load() {
		a.giveUp(errIsRevoked)
	}
}

func isRevoked(ctx context.Context) bool {
	return context.Cause(ctx) == errIsRevoked
}

// awaitDatabase gives the attempt up for this cause, unless stop is called in time.
func (a *attempt[Tx]) awaitDatabase(limit time.Duration, cause error) (stop func()) {
	if a.giveUp == nil {
		return func() {}
	}
	a.awaited.Store(&cause)
	timer := time.AfterFunc(limit, func() { a.giveUp(cause) })
	return func() {
		if !timer.Stop() {
			// The timer's goroutine may not have ended the context yet.
			a.giveUp(cause)
		}
		a.awaited.Store(nil)
	}
}

func jsonArray(texts []string) string {
	// Texts can always be encoded.
	array, _ := json.Marshal(texts)
	return string(array)
}
