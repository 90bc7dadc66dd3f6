/** Finds the events that a test has published. */

import { AsyncLocalStorage } from "node:async_hooks";
import { sqlstate } from "./errors.js";
import { type Event, parsePayload } from "./event.js";
import { headersOf, type StoredRow } from "./message-headers.js";
import { type Publication, publications } from "./publish.js";
import { type Queryable, query, senderOf } from "./sql.js";

/** The lists of all calls of `published` that surround the running code. */
const recordings = new AsyncLocalStorage<Publication[][]>();

publications.subscribe((publication) => {
  for (const recording of recordings.getStore() ?? []) recording.push(publication as Publication);
});

// As text, because each library has its own types for the other columns.
const select = (table: string) => `
  SELECT json_build_object(
    'id', id, 'aggregateType', aggregate_type, 'eventType', event_type, 'aggregateId', aggregate_id,
    'tenantId', tenant_id, 'schemaVersion', schema_version, 'payload', payload::text,
    'headers', (SELECT json_object_agg(key, value) FROM jsonb_each_text(headers) WHERE value IS NOT NULL),
    'createdAt', to_char(created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'),
    'number', upper(to_hex(seq)))::text AS event
  FROM ${table} WHERE id = ANY (string_to_array($1, ',')::uuid[]) ORDER BY seq`;

/**
 * Runs `action`, and returns the events that it has passed to `publish`, unless they were rolled back.
 * Tests that run at the same time do not see each other's events.
 *
 * @param db The pool, database or client. In a test that is rolled back at its end, its transaction.
 */
export async function published<Data = unknown>(db: Queryable, action: () => unknown): Promise<Event<Data>[]> {
  const recording: Publication[] = [];
  await recordings.run([...(recordings.getStore() ?? []), recording], async () => action());
  const ids = recording.flatMap((publication) => publication.ids).join();
  const rows = [];
  for (const table of new Set(recording.map((publication) => publication.table))) {
    rows.push(...(await query(senderOf(db), select(table), [ids]).catch((cause) => explainTable(table, cause))));
  }
  return rows.map((row) => eventOf(JSON.parse(row.event as string)) as Event<Data>);
}

/** The table is missing, lacks a column, has one of another type, or requires a further one. */
const OF_OTHER_TABLE: unknown[] = ["42P01", "42703", "42804", "42883", "23502"];

export function explainTable(table: string, cause: unknown): never {
  if (!OF_OTHER_TABLE.includes(sqlstate(cause))) throw cause;
  throw new Error(
    `the helpers for unit tests expected a table ${table} with the columns of waljet's outbox\n` +
      "hint: run your migrations. With a table of your own, test with: waljet dev -- npm test",
    { cause },
  );
}

function eventOf(row: StoredRow): Event {
  const { id, aggregateType, eventType, aggregateId, tenantId, schemaVersion } = row;
  const payload = Buffer.from(row.payload ?? "");
  // The rule of the dispatcher: an event type that begins with the aggregate type does not get it twice.
  const prefix = `${aggregateType}.`;
  return {
    id,
    type: eventType.toLowerCase().startsWith(prefix.toLowerCase()) ? eventType : prefix + eventType,
    aggregateType,
    aggregateId,
    tenantId: tenantId || null,
    schemaVersion,
    data: parsePayload(payload),
    payload,
    headers: headersOf(row),
    committedAt: new Date(row.createdAt),
    attempt: 1,
    isLastAttempt: false,
  };
}
