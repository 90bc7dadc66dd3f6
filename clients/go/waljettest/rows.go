package waljettest

import (
	"cmp"
	"encoding/json"
	"strconv"
	"strings"
	"time"

	"example.com/waljet"
)

// Each query returns one text of JSON, so that it works with every adapter.
const (
	selectStart = `SELECT json_build_object('Seq', coalesce(max(seq), 0)::text,
		'Time', extract(epoch FROM clock_timestamp())::text)::text FROM %s`

	fields = `'ID', id, 'AggregateType', aggregate_type, 'AggregateID', aggregate_id, 'EventType', event_type,
		'TenantID', tenant_id, 'SchemaVersion', schema_version, 'Payload', payload::text, 'Headers', headers`

	selectEvents = `SELECT coalesce(json_agg(json_build_object(` + fields + `, 'CreatedAt', created_at, 'Seq', seq)
		ORDER BY seq), '[]')::text FROM %s WHERE seq > $1::text::bigint`

	selectTimers = `SELECT coalesce(json_agg(json_build_object(` + fields + `, 'Key', key, 'DueAt', due_at, 'SetAt', set_at,
		'Every', every) ORDER BY set_at), '[]')::text
		FROM waljet.timer WHERE extract(epoch FROM set_at) >= $1::text::numeric`

	takeSingle    = "DELETE FROM waljet.timer WHERE id = $1::text::uuid RETURNING *"
	takeRepeating = "SELECT * FROM waljet.take_timers(ARRAY[$1::text::uuid], NULL)"

	fireTimer = `WITH due AS (%s)
		INSERT INTO %s (id, aggregate_type, aggregate_id, event_type, payload, tenant_id, schema_version, headers)
		SELECT id, aggregate_type, aggregate_id, event_type, payload, tenant_id, coalesce(schema_version, 1),
			coalesce(headers, '{}')
		FROM due`
)

// A row is an event or a timer.
type row struct {
	ID, AggregateType, AggregateID, EventType, TenantID, Payload, Key, Every string

	SchemaVersion           int
	Seq                     int64
	Headers                 map[string]json.RawMessage
	CreatedAt, DueAt, SetAt time.Time
}

func (r row) envelope() waljet.Envelope {
	// The dispatcher has the same rules. It sees only the headers, and those of the row win over its columns.
	headers := r.headers()
	aggregateType := cmp.Or(headers["Aggregate-Type"], r.AggregateType)
	eventType := cmp.Or(headers["Event-Type"], r.EventType)
	if !strings.HasPrefix(strings.ToLower(eventType), strings.ToLower(aggregateType)+".") {
		eventType = aggregateType + "." + eventType
	}
	version, _ := strconv.Atoi(headers["Schema-Version"])
	return waljet.Envelope{
		ID: r.ID, Type: eventType, AggregateType: aggregateType, AggregateID: r.AggregateID, TenantID: r.TenantID,
		SchemaVersion: cmp.Or(version, 1), Payload: []byte(r.Payload), Headers: headers,
		CommittedAt: r.CreatedAt.UTC(), Attempt: 1,
	}
}
