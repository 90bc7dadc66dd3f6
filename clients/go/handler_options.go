package waljet

import (
	"fmt"
	"regexp"
	"time"
)

// A HandlerOption is an option of [On] and its relatives.
type HandlerOption interface {
	applyToHandler(*handlerSettings) error
}

// An Option is for one handler, or in [NewWorker] for all handlers that do not have it themselves.
type Option interface {
	WorkerOption
	HandlerOption
}

type handlerSettings struct {
	retries
	types       []string
	batch       int
	group       int
	timeout     time.Duration
	rate        string
	maxRunning  int
	isPerTenant bool
	burst       int
	limit       string
	isFromFirst bool
}

type handlerOption func(*handlerSettings) error

func (option handlerOption) applyToHandler(settings *handlerSettings) error { return option(settings) }

// Timeout sets after how long a handler has failed, up to a day. Its context ends then. The default is 30 seconds, and
// five minutes for [OnWithoutTx], which also says what becomes of a call that goes on.
func Timeout(limit time.Duration) Option {
	return timeoutOption(limit)
}

type timeoutOption time.Duration

func (option timeoutOption) applyToWorker(s *workerSettings) error   { return option.set(&s.timeout) }
func (option timeoutOption) applyToHandler(s *handlerSettings) error { return option.set(&s.timeout) }

func (option timeoutOption) set(timeout *time.Duration) error {
	*timeout = time.Duration(option)
	return checkRange("Timeout", *timeout, time.Millisecond, day)
}

// AlsoOn gives the handler further types. All types of one handler share its limits.
func AlsoOn(eventTypes ...string) HandlerOption {
	return handlerOption(func(s *handlerSettings) error {
		s.types = append(s.types, eventTypes...)
		return nil
	})
}

// FromFirstEvent lets a type that is new to the consumer also get its kept earlier events. So it does not matter whether
// a release starts its publishers or its workers first.
func FromFirstEvent() HandlerOption {
	return handlerOption(func(s *handlerSettings) error {
		s.isFromFirst = true
		return nil
	})
}

// Group lets up to size ready events of one tenant share a transaction, at most 1,000. The handler of [On] still gets
// one event, with its own context, span and time limit. That is much faster for a short handler. But locks are held
// longer, and if one event fails, those before it are rolled back, and their handlers run again.
func Group(size int) HandlerOption {
	return handlerOption(func(s *handlerSettings) error {
		s.group = size
		return checkRange("Group", size, 1, 1000)
	})
}

// Rate lets the handler start at most so often, in all workers together, and with retries included. per is
// [time.Second], [time.Minute], [time.Hour] or 24 hours. The starts are spread evenly, unless there is a [Burst].
func Rate(starts int, per time.Duration) HandlerOption {
	return handlerOption(func(s *handlerSettings) error {
		unit, isKnown := map[time.Duration]string{time.Second: "s", time.Minute: "m", time.Hour: "h", day: "d"}[per]
		if !isKnown {
			return fmt.Errorf("the unit of Rate is %v; expected time.Second, time.Minute, time.Hour or 24 * time.Hour", per)
		}
		s.rate = fmt.Sprintf("%d/%s", starts, unit)
		return checkRange("Rate", starts, 1, 999_999_999)
	})
}

// Burst lets so many calls start at once after a quiet time. On average, the [Rate] still holds.
func Burst(calls int) HandlerOption {
	return handlerOption(func(s *handlerSettings) error {
		s.burst = calls
		return checkRange("Burst", calls, 1, 1_000_000)
	})
}

var likeARate = regexp.MustCompile(`(?i)^\s*\d[\d.]*\s*(/|per\b)\s*\d*\s*(s|sec|second|m|min|minute|h|hour|d|day)s?\b`)

// Limit names the limit of the handler. The consumer's handlers with the same name share [Rate], [MaxRunning] and
// [Pause], and take turns.
func Limit(name string) HandlerOption {
	return handlerOption(func(s *handlerSettings) error {
		s.limit = name
		if likeARate.MatchString(name) {
			return fmt.Errorf("the Limit is %.80q, which is only a name and limits nothing; for a rate, use waljet.Rate", name)
		}
		return checkRange("the length of the name of Limit", len(name), 1, 200)
	})
}

// MaxRunning lets at most so many calls of the handler run at once, in all workers together.
func MaxRunning(calls int) HandlerOption {
	return handlerOption(func(s *handlerSettings) error {
		s.maxRunning = calls
		return checkRange("MaxRunning", calls, 1, 1_000_000)
	})
}

// PerTenant makes [Rate], [MaxRunning], [Pause] and an outage count for each tenant separately.
func PerTenant() HandlerOption {
	return handlerOption(func(s *handlerSettings) error {
		s.isPerTenant = true
		return nil
	})
}
