package waljet

// A new consumer begins with the stream's first event, so a handler that sends mail would write to all past customers.
// The worker warns about that. It cannot ask the stream, so it counts in the database.

import (
	"context"
	"fmt"
	"strings"

	"example.com/waljet/internal/adapter"
)

const (
	// The count must not hold the start up.
	limitCount    = "SET LOCAL statement_timeout = 2000"
	mayReadOutbox = "SELECT coalesce(has_table_privilege(to_regclass('public.outbox'), 'SELECT'), false)::text"
	countRows     = `WITH wanted AS (SELECT ARRAY(SELECT json_array_elements_text($1::text::json)) AS patterns)
		SELECT count(*) FILTER (
			WHERE aggregate_type || '.' || event_type LIKE ANY (patterns) OR event_type LIKE ANY (patterns)
		) || ' ' || count(*) FROM public.outbox, wanted`
	countStored = `SELECT coalesce(max((mark ->> 'sequence')::bigint), -1)::text
		FROM jsonb_array_elements(waljet.stream_marks()) AS mark WHERE $1::text IN ('', mark ->> 'stream')`
)

var asLike = strings.NewReplacer(`\`, `\\`, "%", `\%`, "_", `\_`, "*", "%")

// warnAboutOldEvents is silent if the database shows that there are none.
func (c *consumer[Tx]) warnAboutOldEvents(ctx context.Context, patterns []string) {
	var amount string
	matching, rows := c.countInOutbox(ctx, patterns)
	switch stored := c.countInStream(ctx); {
	case matching > 0:
		amount = fmt.Sprintf("about %d old events", matching)
	case stored > rows:
		amount = fmt.Sprintf("up to %d old events", stored-rows)
	case stored < 0 && rows == 0:
		amount = "all old events that the stream has"
	default:
		return
	}
	c.log.Warn(fmt.Sprintf("this consumer is new, so its handlers (%s) get %s. A new consumer "+
		"with waljet.StartAtNew() gets only the events that follow. To get the old events without this warning, pass "+
		"waljet.StartAtFirst(). This consumer now keeps its start, until you remove it with `waljet consumers remove`. "+
		"To give a consumer another name, use `waljet consumers rename`",
		strings.Join(patterns, ", "), amount))
}

// countInOutbox returns zeros if the table may not be read, has other columns, or is too large.
func (c *consumer[Tx]) countInOutbox(ctx context.Context, patterns []string) (matching, rows int64) {
	if c.stream != "" || c.ask(ctx, mayReadOutbox) != "true" {
		return 0, 0
	}
	likes := make([]string, len(patterns))
	for n, pattern := range patterns {
		likes[n] = asLike.Replace(pattern)
	}
	_, _ = fmt.Sscan(c.ask(ctx, countRows, jsonArray(likes)), &matching, &rows)
	return matching, rows
}

// countInStream returns how many events the relay of this database has stored, or -1 if the role may not know that.
func (c *consumer[Tx]) countInStream(ctx context.Context) (stored int64) {
	if _, err := fmt.Sscan(c.ask(ctx, countStored, c.stream), &stored); err != nil {
		return -1
	}
	return stored
}

// ask returns "" if the query fails.
func (c *consumer[Tx]) ask(ctx context.Context, sql string, args ...any) string {
	tx, err := c.database.Begin(ctx, adapter.Plan{First: limitCount, Log: c.log})
	if err != nil {
		return ""
	}
	defer tx.Rollback(nil)
	text, _ := c.database.Statements(tx.Tx()).Text(ctx, sql, args...)
	return text
}
