package waljet

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/nats-io/nats.go"
)

const (
	day = 24 * time.Hour

	defaultConcurrency = 8
	defaultTimeout     = 30 * time.Second
	// A call that times out may have had its effect, so a handler without a transaction gets longer.
	defaultTimeoutWithoutTx = 5 * time.Minute
	defaultSilence          = 6 * time.Second
	defaultRetryFor         = 3 * day
	// A declaration has this count if the user has set none. The RetryFor of each request takes precedence.
	defaultAttempts = 15
)

// A WorkerOption is an option of [NewWorker].
type WorkerOption interface {
	applyToWorker(*workerSettings) error
}

// workerSettings has the zero value for each option that the user has not set, unless it has a plain default.
type workerSettings struct {
	retries
	name        string
	stream      string
	concurrency int
	timeout     time.Duration
	maxSilence  time.Duration
	isFair      bool
	start       string
	hasInbox    bool
	natsURLs    string
	natsOptions []nats.Option
	logger      *slog.Logger
}

type workerOption func(*workerSettings) error

func (option workerOption) applyToWorker(settings *workerSettings) error { return option(settings) }

// Concurrency sets how many handlers run at once, up to 1,000. Each needs a connection. The default is 8.
func Concurrency(handlers int) WorkerOption {
	return workerOption(func(s *workerSettings) error {
		s.concurrency = handlers
		return checkRange("Concurrency", handlers, 1, 1000)
	})
}

// NATS sets the URLs of the servers, with commas between them, and options of the client, such as credentials. If urls
// is empty or this option is missing, the variable NATS_URL has them, or else the worker takes the server of `waljet dev`.
func NATS(urls string, options ...nats.Option) WorkerOption {
	return workerOption(func(s *workerSettings) error {
		s.natsURLs, s.natsOptions = urls, options
		return nil
	})
}

// Stream makes the consumer read this stream, such as that of another service. The dispatcher has to serve it. The
// default is the dispatcher's nats.stream.
func Stream(name string) WorkerOption {
	isForbidden := func(r rune) bool {
		return unicode.IsSpace(r) || unicode.IsControl(r) || strings.ContainsRune(`.*>/\`, r)
	}
	return workerOption(func(s *workerSettings) error {
		s.stream = name
		if name == "" || len(name) > 255 || !utf8.ValidString(name) || strings.ContainsFunc(name, isForbidden) {
			return fmt.Errorf(`the stream is %.80q; expected 1 to 255 bytes without white space, control characters and .*>/\`, name)
		}
		return nil
	})
}

// Fair lets tenants take turns, so that the backlog of one does not delay the events of another.
func Fair() WorkerOption {
	return workerOption(func(s *workerSettings) error {
		s.isFair = true
		return nil
	})
}

// StartAtNew lets a consumer that does not exist yet begin with new events, and not with the stream's first one.
func StartAtNew() WorkerOption {
	return workerOption(func(s *workerSettings) error {
		s.start = "new"
		return nil
	})
}

// StartAtFirst lets a consumer that does not exist yet begin with the stream's first event. That is also the default,
// but without this option, the dispatcher pauses a consumer that joins older ones and would run old events. For a type
// that is added to an existing consumer, see [FromFirstEvent].
func StartAtFirst() WorkerOption {
	return workerOption(func(s *workerSettings) error {
		s.start = "first"
		return nil
	})
}

// Inbox also stores the id of each event, so that an event which the stream gets again has no second effect.
func Inbox() WorkerOption {
	return workerOption(func(s *workerSettings) error {
		s.hasInbox = true
		return nil
	})
}

// MaxSilence sets after how long the dispatcher takes a silent worker for dead, from 6 seconds, the default, to an
// hour. No handler can silence a worker in Go, but a debugger or a suspended machine can.
func MaxSilence(length time.Duration) WorkerOption {
	return workerOption(func(s *workerSettings) error {
		s.maxSilence = length
		return checkRange("MaxSilence", length, defaultSilence, time.Hour)
	})
}

// Logger sets where the worker logs. The default is [slog.Default], as it is when the worker starts.
func Logger(logger *slog.Logger) WorkerOption {
	return workerOption(func(s *workerSettings) error {
		s.logger = logger
		if logger == nil {
			return errors.New("the logger is nil; to log nothing, pass slog.New(slog.DiscardHandler)")
		}
		return nil
	})
}

func checkRange[T cmp.Ordered](option string, value, least, most T) error {
	if value < least || value > most {
		return fmt.Errorf("%s is %v; expected %v to %v", option, value, least, most)
	}
	return nil
}
