package waljet

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"example.com/waljet/internal/adapter"
	"example.com/waljet/internal/values"
)

// A Database gives a worker its transactions, which handlers get as Tx. The packages [example.com/waljet/waljetpgx]
// and [example.com/waljet/waljetsql] make one, and waljetsql.Adapt makes one for another library. Its methods are only
// for this module, and may change.
type Database[Tx any] interface {
	adapter.Database[Tx]
}

// A Worker runs the handlers of one consumer. Start as many processes with the same name as you like.
type Worker[Tx any] struct {
	settings workerSettings
	database Database[Tx]
	session  atomic.Pointer[session]

	hasDeclared atomic.Bool

	mu       sync.Mutex
	routes   []route[Tx]
	wrappers []Wrapper[Tx]
	mistakes []error
}

// NewWorker returns a worker without handlers; [On] adds them. name is the consumer: each name gets every event of its
// types once. If an argument is invalid, [Worker.Run] returns that error.
func NewWorker[Tx any](name string, database Database[Tx], options ...WorkerOption) *Worker[Tx] {
	w := &Worker[Tx]{
		settings: workerSettings{
			name: name, concurrency: defaultConcurrency, maxSilence: defaultSilence,
		},
		database: database,
		mistakes: []error{values.CheckConsumer(name)},
	}
	if database == nil {
		w.mistakes = append(w.mistakes, errors.New("the database is nil; expected one like waljetpgx.Database(pool)"))
	}
	for _, option := range options {
		w.mistakes = append(w.mistakes, option.applyToWorker(&w.settings))
	}
	return w
}

// Name returns the name of the consumer.
func (w *Worker[Tx]) Name() string {
	return w.settings.name
}

// Around adds a wrapper for all handlers. The first one that is added is the outermost.
func (w *Worker[Tx]) Around(wrapper Wrapper[Tx]) {
	w.change(func() { w.wrappers = append(w.wrappers, wrapper) })
}

// Run works until ctx ends. Then it lets the running handlers finish, and returns nil. No goroutine of the worker stays
// behind, except that of a handler which ignores the end of its own context.
//
// Run waits for PostgreSQL, NATS and the dispatcher as long as they are away. It returns an error only if waiting would
// not help: an [InvalidError] for an option or a handler, or a [SetupError].
//
// Run installs no handler for signals. To stop at one, pass the context of [os/signal.NotifyContext].
func (w *Worker[Tx]) Run(ctx context.Context) error {
	consumer, err := w.consumer()
	if err == nil {
		err = w.runSession(ctx, newSession(consumer))
	}
	if err != nil {
		return fmt.Errorf("worker %s: %w", w.settings.name, err)
	}
	return nil
}

// Alive is for a liveness probe. It is false if the worker does not run, or if handlers that hang leave no room for
// others. It stays true while PostgreSQL, NATS or the dispatcher is away, since a restart would not help.
func (w *Worker[Tx]) Alive() bool {
	session := w.session.Load()
	return session != nil && !session.isStuck.Load()
}

// A Runner is a [Worker] with any type of transaction, or another part of your service that runs until its context ends.
type Runner interface {
	Run(ctx context.Context) error
}

// Run runs several workers until ctx ends, or until one of them does. It stops the others, and returns all errors.
func Run(ctx context.Context, workers ...Runner) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	results := make([]error, len(workers))
	var all sync.WaitGroup
	for n, worker := range workers {
		all.Go(func() {
			defer stop()
			results[n] = worker.Run(ctx)
		})
	}
	all.Wait()
	return errors.Join(results...)
}

func (w *Worker[Tx]) runSession(ctx context.Context, session *session) error {
	if !w.session.CompareAndSwap(nil, session) {
		return &InvalidError{errors.New("it runs already; for more handlers at once, raise Concurrency")}
	}
	defer w.session.Store(nil)
	return session.run(ctx)
}

func (w *Worker[Tx]) add(h *handler[Tx], eventType string, batch int, options []HandlerOption) {
	timeout := defaultTimeout
	if h.withTx == nil {
		timeout = defaultTimeoutWithoutTx
	}
	h.handlerSettings = handlerSettings{types: []string{eventType}, batch: batch, timeout: cmp.Or(w.settings.timeout, timeout)}
	if w.hasDeclared.Load() {
		values.WarnOnce("worker %s got its handler for %.80s after Declare, so it may skip such events until it runs; add "+
			"all handlers first", w.settings.name, eventType)
	}
	w.change(func() {
		if err := h.configure(options, w.routes); err != nil {
			w.mistakes = append(w.mistakes, fmt.Errorf("the handler of %.80s: %w", eventType, err))
		}
		for _, pattern := range h.types {
			w.routes = append(w.routes, route[Tx]{pattern, h})
		}
	})
}

func (w *Worker[Tx]) change(apply func()) {
	if w.session.Load() != nil {
		w.log().Error("a handler or wrapper was added while the worker runs, and has no effect; add it before Run")
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	apply()
}

func (w *Worker[Tx]) log() *slog.Logger {
	return cmp.Or(w.settings.logger, slog.Default()).With("consumer", w.settings.name)
}

// consumer returns the worker as it is now, or all mistakes that were made with it.
func (w *Worker[Tx]) consumer() (*consumer[Tx], error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if err := errors.Join(w.mistakes...); err != nil {
		return nil, &InvalidError{err}
	}
	if len(w.routes) == 0 {
		return nil, &InvalidError{errors.New(`it has no handler; add one with waljet.On(worker, "order.created", handle)`)}
	}
	// The dispatcher takes the first route that matches, so exact types come first.
	isPattern := func(r route[Tx]) int { return min(strings.Count(r.pattern, "*"), 1) }
	routes := slices.Clone(w.routes)
	slices.SortStableFunc(routes, func(a, b route[Tx]) int { return isPattern(a) - isPattern(b) })
	log := w.log()
	return &consumer[Tx]{
		workerSettings: w.settings, database: w.database, routes: routes, wrappers: slices.Clone(w.wrappers),
		log: log, health: &health{log: log},
	}, nil
}
