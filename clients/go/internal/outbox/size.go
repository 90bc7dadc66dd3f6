package outbox

import (
	"context"
	"slices"
	"strconv"

	"example.com/waljet/internal/adapter"
	"example.com/waljet/internal/values"
)

const (
	// Only a longer payload is worth a statement.
	ordinaryLength = 32 * 1024
	// The relay's own headers have at least so many bytes.
	headerBytes = 200

	// readLimit returns what waljet init has noted, or 0. It needs no privilege, and works without the schema.
	readLimit = `SELECT CAST(coalesce(max(CAST(mark[1] AS bigint)), 0) AS text) FROM regexp_matches(
		obj_description(to_regnamespace('waljet'), 'pg_namespace'), 'waljet.max_message [^ ]+ ([0-9]{1,15})', 'g') mark`
)

// warnOfTooLarge warns of the events that the stream cannot store. An error has ended the transaction.
func warnOfTooLarge(ctx context.Context, tx adapter.Statements, rows ...row) error {
	if !slices.ContainsFunc(rows, func(r row) bool { return len(r.Payload) > ordinaryLength }) {
		return nil
	}
	text, err := tx.Text(ctx, readLimit)
	if err != nil {
		return err
	}
	limit, _ := strconv.Atoi(text)
	for _, r := range rows {
		if limit > 0 && storedLength(r.Payload)+headerBytes > limit {
			values.WarnOnce("an event %s.%s is too large for the stream, whose limit is %d bytes with all headers. It "+
				"becomes a dead letter, for which the later events of its aggregate wait. Store the content elsewhere, and "+
				"publish its id. If you have raised max_payload of NATS, run: waljet init", r.AggregateType, r.EventType, limit)
		}
	}
	return nil
}

// storedLength returns at least how long PostgreSQL writes compact JSON: with a blank after each comma and colon, and
// without escapes such as \u003c.
func storedLength(payload []byte) int {
	length, isInString := len(payload), false
	for n := 0; n < len(payload)-1; n++ {
		switch payload[n] {
		case '"':
			isInString = !isInString
		case '\\':
			if n++; payload[n] == 'u' {
				length -= len("u003c")
			}
		case ',', ':':
			if !isInString {
				length++
			}
		}
	}
	return length
}
