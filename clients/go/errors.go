package waljet

import (
	"fmt"
	"math"
	"net/http"
	"runtime/debug"
	"strconv"
	"strings"
	"time"

	"example.com/waljet/internal/values"
)

const longestRetryAfter = 30 * day

// Reject returns the error for an event that can never be processed. The event becomes a dead letter at once, with
// this reason. The error may be wrapped.
func Reject(reason error) error {
	return &RejectedError{Reason: reason}
}

// A RejectedError is the result of [Reject].
type RejectedError struct{ Reason error }

func (e *RejectedError) Error() string { return fmt.Sprint("rejected: ", e.Reason) }
func (e *RejectedError) Unwrap() error { return e.Reason }

// RetryLater returns the error with which a handler asks for its event again after that time, and not earlier. The
// transaction is rolled back, and the event's aggregate waits. It is no attempt, but [RetryFor] runs. More than 30 days
// count as 30 days. The error may be wrapped.
//
// A time between 0 and a millisecond gets a warning, since it may be a number without its unit. So does the time since
// 1970, which is taken as a point in time.
func RetryLater(after time.Duration) error {
	return &RetryLaterError{After: fromNow("the time of RetryLater", after)}
}

// Pause is like [RetryLater], and until then the handler gets no other event either, in any worker. With [PerTenant],
// that holds only for the events of this tenant.
func Pause(length time.Duration) error {
	return &RetryLaterError{After: fromNow("the time of Pause", length), Pause: true}
}

// fromNow also reads the timestamp with which some providers name the end of a limit.
func fromNow(what string, length time.Duration) time.Duration {
	values.WarnOfDelay(what, length)
	if values.IsTimestamp(length) {
		return time.Until(time.Unix(0, 0).Add(length))
	}
	return length
}

// A RetryLaterError is the result of [RetryLater] or [Pause]. Leave it out of your reports of errors.
type RetryLaterError struct {
	After time.Duration
	Pause bool
}

func (e *RetryLaterError) Error() string {
	if e.Pause {
		return fmt.Sprint("the handler has asked to pause for ", e.After)
	}
	return fmt.Sprint("the handler has asked to try again in ", e.After)
}

// RetryAfter reads the value of an HTTP header Retry-After, which has seconds or a date. It returns fallback if the
// value is neither, or if its number is a timestamp.
func RetryAfter(header string, fallback time.Duration) time.Duration {
	header = strings.TrimSpace(header)
	if seconds, err := strconv.ParseFloat(header, 64); err == nil && !math.IsNaN(seconds) {
		const century = 36_525 * day
		length := time.Duration(min(max(seconds, 0), century.Seconds()) * float64(time.Second))
		if values.IsTimestamp(length) {
			return fallback
		}
		return min(length, longestRetryAfter).Round(time.Millisecond)
	}
	if date, err := http.ParseTime(header); err == nil {
		return min(max(time.Until(date), 0), longestRetryAfter).Round(time.Millisecond)
	}
	return fallback
}

// A PanicError takes the place of a handler's panic. The attempt has failed, and the worker goes on.
type PanicError struct {
	Value any
	Stack []byte
}

func (e *PanicError) Error() string { return fmt.Sprint("panic: ", e.Value) }

// recovering keeps the panic that one event causes from ending the work on all others.
func recovering(work func() error) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = &PanicError{Value: value, Stack: debug.Stack()}
		}
	}()
	return work()
}

// longestPostponement returns the RetryLaterError in err that has the longest time, since errors can be joined.
func longestPostponement(err error) (longest *RetryLaterError) {
	switch err := err.(type) {
	case *RetryLaterError:
		return err
	case interface{ Unwrap() error }:
		return longestPostponement(err.Unwrap())
	case interface{ Unwrap() []error }:
		for _, member := range err.Unwrap() {
			if wish := longestPostponement(member); wish != nil && (longest == nil || wish.After > longest.After) {
				longest = wish
			}
		}
	}
	return longest
}
