package waljet

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"example.com/waljet/internal/values"
)

// On makes handle the handler of a type of events. A * in the type stands for any characters. An event goes to one
// handler: that for its exact type, or else the first whose pattern matches.
//
// The worker commits tx when handle returns nil, and what was written through tx takes effect once. The attempt fails,
// and commits nothing, if handle returns an error, panics, ends tx, or ignores an error of SQL.
//
// ctx has the values of the context of [Worker.Run] and the producer's trace. It ends after the [Timeout], and not when
// the worker stops.
//
// Add all handlers before the worker runs. If an argument is invalid, [Worker.Run] returns that error.
func On[T, Tx any](
	worker *Worker[Tx], eventType string, handle func(ctx context.Context, event Event[T], tx Tx) error,
	options ...HandlerOption,
) {
	worker.add(&handler[Tx]{withTx: decoding(singly(handle))}, eventType, 1, options)
}

// OnBatch is like [On], but handle gets up to size events for one transaction, at most 1,000. The events of an
// aggregate are in their order. The worker never waits to fill a batch. If a batch fails, its events come again singly,
// and only those failures count.
func OnBatch[T, Tx any](
	worker *Worker[Tx], eventType string, size int, handle func(ctx context.Context, events []Event[T], tx Tx) error,
	options ...HandlerOption,
) {
	worker.add(&handler[Tx]{withTx: decoding(handle)}, eventType, size, options)
}

// OnWithoutTx is like [On], for a handler that calls another service. No transaction is open while it runs, and db
// opens short ones. The call happens at least once, so pass the event's ID as the idempotency key.
//
// After the [Timeout], the event waits for up to 15 minutes until the call ends. If the call has never watched ctx, and
// returns nil, the event is done. Otherwise it is retried.
//
// Give its worker [StartAtNew], unless a new consumer is meant to make the call for all old events, too.
func OnWithoutTx[T, Tx any](
	worker *Worker[Tx], eventType string, handle func(ctx context.Context, event Event[T], db *Access[Tx]) error,
	options ...HandlerOption,
) {
	worker.add(&handler[Tx]{withoutTx: decoding(singly(handle))}, eventType, 1, options)
}

// OnBatchWithoutTx is like [OnWithoutTx], with the batches of [OnBatch].
func OnBatchWithoutTx[T, Tx any](
	worker *Worker[Tx], eventType string, size int,
	handle func(ctx context.Context, events []Event[T], db *Access[Tx]) error, options ...HandlerOption,
) {
	worker.add(&handler[Tx]{withoutTx: decoding(handle)}, eventType, size, options)
}

// A handler has one of its two functions.
type handler[Tx any] struct {
	handlerSettings
	withTx    func(context.Context, []Envelope, Tx) error
	withoutTx func(context.Context, []Envelope, *Access[Tx]) error
}

// A route leads the events of one pattern to their handler.
type route[Tx any] struct {
	pattern string
	handler *handler[Tx]
}

func (h *handler[Tx]) configure(options []HandlerOption, existing []route[Tx]) error {
	mistakes := []error{checkRange("the size of a batch", h.batch, 1, 1000)}
	for _, option := range options {
		mistakes = append(mistakes, option.applyToHandler(&h.handlerSettings))
	}
	if h.group != 0 && (h.withTx == nil || h.batch > 1 || h.rate != "" || h.maxRunning != 0) {
		mistakes = append(mistakes, errors.New("it has Group, which is only for a handler of On without Rate and MaxRunning"))
	}
	if h.burst != 0 && h.rate == "" {
		mistakes = append(mistakes, errors.New("it has Burst; expected Rate beside it"))
	}
	for n, pattern := range h.types {
		mistakes = append(mistakes, values.CheckPattern(pattern))
		isTaken := slices.ContainsFunc(existing, func(r route[Tx]) bool { return r.pattern == pattern })
		if isTaken || slices.Contains(h.types[:n], pattern) {
			mistakes = append(mistakes, fmt.Errorf("%.80s has a handler already; a second needs its own worker", pattern))
		}
	}
	return errors.Join(mistakes...)
}

// longestCall returns for how long a call may keep its event.
func (h *handler[Tx]) longestCall() time.Duration {
	if h.withTx != nil {
		return h.timeout
	}
	return min(h.timeout+overtime, day)
}

// name is the same in all libraries, so that their workers share the limits of a handler.
func (h *handler[Tx]) name() string {
	return strings.Join(slices.Sorted(slices.Values(h.types)), ", ")
}

func singly[T, D any](handle func(context.Context, Event[T], D) error) func(context.Context, []Event[T], D) error {
	return func(ctx context.Context, events []Event[T], database D) error {
		return handle(ctx, events[0], database)
	}
}

func decoding[T, D any](handle func(context.Context, []Event[T], D) error) func(context.Context, []Envelope, D) error {
	return func(ctx context.Context, envelopes []Envelope, database D) (err error) {
		events := make([]Event[T], len(envelopes))
		for n, envelope := range envelopes {
			if events[n], err = Decode[T](envelope); err != nil {
				return err
			}
		}
		return handle(ctx, events, database)
	}
}
