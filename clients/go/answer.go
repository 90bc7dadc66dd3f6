package waljet

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"time"

	"example.com/waljet/internal/adapter"
	"example.com/waljet/internal/protocol"
)

// The protocol's limits, in characters.
const (
	longestReason = 1000
	longestStack  = 4000
)

// answer tells the dispatcher and the log how the attempt has ended.
func (a *attempt[Tx]) answer(ctx context.Context, err error) protocol.Answer {
	answer := protocol.Answer{Outcome: protocol.Done}
	if err == nil {
		return answer
	}
	var stack []byte
	unreadable := recovering(func() error {
		answer = a.classify(err)
		if panicked := (*PanicError)(nil); errors.As(err, &panicked) {
			stack = panicked.Stack
		}
		if answer.Outcome == protocol.Failed || answer.Outcome == protocol.Rejected {
			answer.Stack = fitted(stackOf(err))
		}
		return nil
	})
	if unreadable != nil {
		answer = protocol.Answer{Outcome: protocol.Failed, Reason: fmt.Sprintf("an error of type %T, whose methods panic", err)}
	}
	answer.Reason = fmt.Sprintf("%.*s", longestReason, answer.Reason)

	first := a.events[0]
	if current := a.current.Load(); current != nil {
		index := slices.IndexFunc(a.events, func(event Envelope) bool { return event.ID == current.ID })
		first, answer.Event = *current, &index
	}
	log := a.consumer.log.With("type", first.Type, "id", first.ID, "reason", answer.Reason)
	if len(a.events) > 1 {
		log = log.With("events", len(a.events))
	}
	if stack != nil {
		log = log.With("stack", string(stack))
	}
	if a.hasCommitted.Load() {
		log.ErrorContext(ctx, "the event is done, since its transaction has committed. The handler does not run again, "+
			"although it then failed. Make Finish the last step, and read with Read")
		return protocol.Answer{Outcome: protocol.Done}
	}
	log.Log(ctx, levelOf(answer), "the event has not taken effect", "outcome", answer.Outcome, "attempt", first.Attempt)
	return answer
}

func (a *attempt[Tx]) classify(err error) protocol.Answer {
	reason, code := oneLine(err), adapter.SQLState(err)
	if errors.Is(err, errHandlerIsLate) {
		reason = fmt.Sprintf("the handler ran for more than %v%s", a.handler.timeout, a.consumer.hintForFullPool())
		return protocol.Answer{Outcome: protocol.TimedOut, Reason: reason}
	}
	if errors.As(err, new(*claimError)) {
		if errors.Is(err, errClaimIsLate) {
			reason += a.consumer.hintForFullPool()
		}
		if code != alreadyClaimed {
			a.consumer.health.claimFailed(reason, code)
		}
		return protocol.Answer{Outcome: protocol.Returned, Reason: reason}
	}
	if errors.As(err, new(*adapter.LostError)) {
		return protocol.Answer{Outcome: protocol.Interrupted, Reason: reason}
	}
	if errors.As(err, new(*RejectedError)) {
		return protocol.Answer{Outcome: protocol.Rejected, Reason: reason}
	}
	if wish := longestPostponement(err); wish != nil {
		roundedUp := (min(max(wish.After, 0), longestRetryAfter) + time.Millisecond - 1).Milliseconds()
		return protocol.Answer{Outcome: protocol.RetryLater, Reason: reason, RetryAfterMS: &roundedUp, Pause: wish.Pause}
	}
	// The dispatcher takes this code for a standby, and counts no attempt. But a standby would have refused the claim.
	if code == readOnly {
		reason, code = fmt.Sprintf("%.*s; a handler cannot write in Read()", longestReason/2, reason), ""
	}
	return protocol.Answer{Outcome: protocol.Failed, Reason: reason, SQLState: code}
}

func levelOf(answer protocol.Answer) slog.Level {
	switch {
	case answer.Outcome == protocol.Failed, answer.Outcome == protocol.Rejected:
		return slog.LevelError
	case answer.Outcome == protocol.TimedOut, answer.Outcome == protocol.Interrupted:
		return slog.LevelWarn
	case answer.Pause:
		return slog.LevelInfo
	}
	return slog.LevelDebug
}

var (
	detail = regexp.MustCompile(`(?s)\sDETAIL: .*`)
	// An error that is wrapped with %v has lost its code.
	invalidInput = regexp.MustCompile(`(?s)invalid input .*`)
	// From the first quotation mark, in any of the server's languages, to the last one or else to the end.
	quoted = regexp.MustCompile(`(?s)["'«»](.*["'«»]|.*)`)
)

// withoutRowValues returns the text of an error without the values of rows that PostgreSQL has put into it.
func withoutRowValues(err error) string {
	text := err.Error()
	if panicked := (*PanicError)(nil); errors.As(err, &panicked) {
		err, _ = panicked.Value.(error)
	}
	text = detail.ReplaceAllString(text, "")
	hidden := func(part string) string { return quoted.ReplaceAllString(part, `"…"`) }
	// A data exception quotes the value. With 22023, waljet's own functions explain their arguments.
	if code := adapter.SQLState(err); strings.HasPrefix(code, "22") && code != "22023" {
		return hidden(text)
	}
	return invalidInput.ReplaceAllStringFunc(text, hidden)
}

// oneLine returns the text of an error for an operator, in a form that PostgreSQL can store.
func oneLine(err error) string {
	text := fmt.Sprintf("%.*s", 4*longestReason, withoutRowValues(err))
	return strings.Join(strings.Fields(strings.ReplaceAll(text, "\x00", " ")), " ")
}
