package waljet

import (
	"fmt"
	"math"
	"time"
)

// retries says what follows a failure. It has the zero value for each option that the user has not set.
type retries struct {
	retryFor time.Duration
	attempts int
	backoff  time.Duration
	onDead   DeadLetterOrder
}

type retryOption func(*retries) error

func (option retryOption) applyToWorker(s *workerSettings) error   { return option(&s.retries) }
func (option retryOption) applyToHandler(s *handlerSettings) error { return option(&s.retries) }

// RetryFor sets for how long a failing event is tried before it is a dead letter, up to 365 days. The default is 3
// days, unless [Attempts] is set. For a handler with either option, neither option of the worker counts.
func RetryFor(length time.Duration) Option {
	return retryOption(func(r *retries) error {
		r.retryFor = length
		return checkRange("RetryFor", length, time.Millisecond, 365*day)
	})
}

// Attempts makes an event a dead letter after so many failures. With [RetryFor], the first that ends decides.
func Attempts(count int) Option {
	return retryOption(func(r *retries) error {
		r.attempts = count
		return checkRange("Attempts", count, 1, math.MaxInt32)
	})
}

// Backoff sets the pause before the first retry, up to 30 days. The pauses double, up to the larger of it and an hour.
func Backoff(pause time.Duration) Option {
	return retryOption(func(r *retries) error {
		r.backoff = pause
		return checkRange("Backoff", pause, time.Millisecond, 30*day)
	})
}

// A DeadLetterOrder says what a dead letter means for the later events of its aggregate, and for its schedule.
type DeadLetterOrder string

const (
	// Park holds them back until an operator retries or discards the dead letter.
	Park DeadLetterOrder = "park"
	// Pass lets them run. The dead letter can still be retried, out of order.
	Pass DeadLetterOrder = "pass"
)

// OnDead sets whether a dead letter holds back later events. The default is [Park].
func OnDead(order DeadLetterOrder) Option {
	return retryOption(func(r *retries) error {
		r.onDead = order
		if order != Park && order != Pass {
			return fmt.Errorf("OnDead is %.80q; expected waljet.Park or waljet.Pass", order)
		}
		return nil
	})
}
