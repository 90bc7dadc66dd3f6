package waljetsql

import (
	"context"
	"database/sql"

	"example.com/waljet"
	"example.com/waljet/internal/outbox"
)

// Publish writes an event in tx, and returns its id. The event exists only if tx commits. What the relay could not
// publish, such as a reserved header or a line break in an id, is an error at this call.
func Publish(ctx context.Context, tx *sql.Tx, message waljet.Message) (id string, err error) {
	return outbox.Publish(ctx, statements{tx}, message)
}

// PublishMany is like [Publish], for any number of events in one statement. They keep their order.
func PublishMany(ctx context.Context, tx *sql.Tx, messages []waljet.Message) (ids []string, err error) {
	return outbox.PublishMany(ctx, statements{tx}, messages)
}

// Schedule sets a timer in tx, which publishes the event later unless [Cancel] comes first. It returns the event's id,
// or with KeepExisting that of the timer which waits already.
func Schedule(ctx context.Context, tx *sql.Tx, message waljet.Message, timing waljet.Timing) (id string, err error) {
	return outbox.Schedule(ctx, statements{tx}, message, timing)
}

// Cancel removes a waiting timer in tx. True means that its event is never published, if tx commits. False means that
// there was no such timer, or that it has fired; so its handler should check the aggregate's state.
//
// Cancel before you publish other events of the aggregate. With a relay that polls, a timer that fires between the two
// calls would come after those events.
func Cancel(ctx context.Context, tx *sql.Tx, timer waljet.TimerName) (wasWaiting bool, err error) {
	return outbox.Cancel(ctx, statements{tx}, timer)
}
