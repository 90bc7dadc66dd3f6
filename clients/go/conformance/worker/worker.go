// Package worker is the worker that the suite in clients/conformance drives. Its README.md says what this worker does.
package worker

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"example.com/waljet"
)

type workerOptions struct {
	Concurrency, Attempts int
	Start, Stream         string
	Inbox, Fair           bool
	Timeout               seconds
	MaxSilence            seconds `json:"max_silence"`
	RetryFor              seconds `json:"retry_for"`
	Backoff               seconds
	OnDead                waljet.DeadLetterOrder `json:"on_dead"`
}

type handlerOptions struct {
	On, Rate, Per, Limit, Start   string
	Transaction                   *bool
	Batch, Group, Burst, Attempts int
	Typed                         bool
	Timeout                       seconds
	MaxRunning                    int     `json:"max_running"`
	RetryFor                      seconds `json:"retry_for"`
	Backoff                       seconds
	OnDead                        waljet.DeadLetterOrder `json:"on_dead"`
}

type seconds float64

func (s seconds) duration() time.Duration { return time.Duration(float64(s) * float64(time.Second)) }

// A Library has what differs between the libraries for databases.
type Library[Tx any] struct {
	Database waljet.Database[Tx]
	Exec     func(ctx context.Context, tx Tx, sql string, args ...any) error
	// End has the deeds "commit", "rollback" and "close".
	End func(ctx context.Context, tx Tx, deed string) error
	// Insert writes through the models of an ORM. If it is nil, Exec writes the row.
	Insert func(ctx context.Context, tx Tx, effect Effect) error
}

// Concurrency returns how many connections the worker needs.
func Concurrency() int {
	var options workerOptions
	read("WORKER_OPTIONS", &options)
	return options.Concurrency
}

// Run works until the process gets SIGTERM.
func Run[Tx any](library Library[Tx]) {
	var options workerOptions
	read("WORKER_OPTIONS", &options)
	worker := waljet.NewWorker(os.Getenv("WORKER_CONSUMER"), library.Database, options.list()...)
	worker.Around(wrap)
	var handlers []handlerOptions
	read("WORKER_HANDLERS", &handlers)
	for _, options := range handlers {
		add(worker, handler[Tx]{library}, options)
	}
	go reportEndOfLife(worker.Alive)

	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	Check(worker.Run(ctx))
	stop()
	if _, hasServer := os.LookupEnv("WORKER_SERVER"); hasServer {
		// The signal ends this process only if the library has installed no handler of its own.
		server, err := net.Listen("tcp", "127.0.0.1:0")
		Check(err)
		Check(syscall.Kill(os.Getpid(), syscall.SIGTERM))
		_, err = server.Accept()
		Check(err)
	}
}

func add[Tx any](worker *waljet.Worker[Tx], h handler[Tx], options handlerOptions) {
	switch list := options.list(); {
	case options.Transaction != nil && !*options.Transaction:
		waljet.OnWithoutTx(worker, options.On, h.withoutTx, list...)
	case options.Batch > 0:
		waljet.OnBatch(worker, options.On, options.Batch, h.batch, list...)
	case options.Typed:
		waljet.On(worker, options.On, h.typed, list...)
	default:
		waljet.On(worker, options.On, h.single, list...)
	}
}

func (o workerOptions) list() []waljet.WorkerOption {
	return chosen([]choice[waljet.WorkerOption]{
		{o.Concurrency != 0, waljet.Concurrency(o.Concurrency)},
		{o.Attempts != 0, waljet.Attempts(o.Attempts)},
		{o.Start == "new", waljet.StartAtNew()},
		{o.Start == "first", waljet.StartAtFirst()},
		{o.Stream != "", waljet.Stream(o.Stream)},
		{o.Backoff != 0, waljet.Backoff(o.Backoff.duration())},
		{o.OnDead != "", waljet.OnDead(o.OnDead)},
		{o.Inbox, waljet.Inbox()},
		{o.Fair, waljet.Fair()},
		{o.Timeout != 0, waljet.Timeout(o.Timeout.duration())},
		{o.MaxSilence != 0, waljet.MaxSilence(o.MaxSilence.duration())},
		{o.RetryFor != 0, waljet.RetryFor(o.RetryFor.duration())},
	})
}

func (o handlerOptions) list() []waljet.HandlerOption {
	count, unit, _ := strings.Cut(o.Rate, "/")
	starts, _ := strconv.Atoi(count)
	units := map[string]time.Duration{"s": time.Second, "m": time.Minute, "h": time.Hour, "d": 24 * time.Hour}
	return chosen([]choice[waljet.HandlerOption]{
		{o.Rate != "", waljet.Rate(starts, units[unit])},
		{o.MaxRunning != 0, waljet.MaxRunning(o.MaxRunning)},
		{o.Start == "first", waljet.FromFirstEvent()},
		{o.Burst != 0, waljet.Burst(o.Burst)},
		{o.Limit != "", waljet.Limit(o.Limit)},
		{o.Attempts != 0, waljet.Attempts(o.Attempts)},
		{o.RetryFor != 0, waljet.RetryFor(o.RetryFor.duration())},
		{o.Backoff != 0, waljet.Backoff(o.Backoff.duration())},
		{o.OnDead != "", waljet.OnDead(o.OnDead)},
		{o.Group != 0, waljet.Group(o.Group)},
		{o.Per == "tenant", waljet.PerTenant()},
		{o.Timeout != 0, waljet.Timeout(o.Timeout.duration())},
	})
}

type choice[T any] struct {
	isSet  bool
	option T
}

func chosen[T any](choices []choice[T]) (options []T) {
	for _, choice := range choices {
		if choice.isSet {
			options = append(options, choice.option)
		}
	}
	return options
}

func reportEndOfLife(isAlive func() bool) {
	for _, state := range []bool{false, true} {
		for isAlive() == state {
			time.Sleep(200 * time.Millisecond)
		}
	}
	fmt.Println("not alive")
}

func read(variable string, into any) {
	Check(json.Unmarshal([]byte(os.Getenv(variable)), into))
}

// Check ends the process if there is an error.
func Check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
