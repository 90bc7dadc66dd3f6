package waljet

import (
	"context"
	"errors"
	"sync"
)

// A Wrapper surrounds each call of a handler, as for logging, reports of errors, or a tenant's settings. It runs inside
// the transaction, and has to call next once. next returns the handler's error, or a [PanicError].
//
// If the handler has failed, so has the attempt, also if the wrapper returns nil.
type Wrapper[Tx any] func(ctx context.Context, call Call[Tx], next func(context.Context) error) error

// A Call is what a [Wrapper] sees of a call of a handler.
type Call[Tx any] struct {
	// Events has one event, unless the handler takes batches.
	Events []Envelope

	// Tx is nil for a handler without a transaction.
	Tx Tx
}

var (
	errHandlerSkipped  = errors.New("the wrapper has returned before the handler; it has to call next, and wait for it")
	errHandlerRepeated = errors.New("the wrapper has called next twice; to try an event again, return an error")
)

// callWrapped succeeds only if the handler has, whatever the wrappers do with it and with its error.
func callWrapped[Tx any](ctx context.Context, wrappers []Wrapper[Tx], call Call[Tx], handle func(context.Context) error) error {
	if len(wrappers) == 0 {
		return recovering(func() error { return handle(ctx) })
	}
	record := callRecord{result: errHandlerSkipped}
	next := func(ctx context.Context) error {
		if !record.begin() {
			return errHandlerRepeated
		}
		return record.end(callWrapped(ctx, wrappers[1:], call, handle))
	}
	err := recovering(func() error { return wrappers[0](ctx, call, next) })
	if err != nil {
		return err
	}
	return record.outcome()
}

// A callRecord has a lock, because a wrapper may call next in another goroutine.
type callRecord struct {
	mu     sync.Mutex
	calls  int
	result error
}

func (r *callRecord) begin() (isFirst bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls++
	return r.calls == 1
}

func (r *callRecord) end(result error) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.result = result
	return result
}

func (r *callRecord) outcome() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.calls > 1 {
		return errHandlerRepeated
	}
	return r.result
}
