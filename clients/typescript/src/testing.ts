/** Unit tests of a service need only its database: no relay, no NATS and no dispatcher. */

import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";
import { Attempt } from "./attempt.js";
import { type Event, parsePayload } from "./event.js";
import type { Handler } from "./handlers.js";
import { type Publication, publications } from "./publish.js";
import { Savepoints } from "./savepoints.js";
import { type Queryable, query, senderOf } from "./sql.js";
import type { Worker } from "./worker.js";

export { forbidPublishingAlone } from "./alone.js";

/** The lists of all calls of `published` that surround the running code. */
const recordings = new AsyncLocalStorage<Publication[][]>();

publications.subscribe((publication) => {
  for (const recording of recordings.getStore() ?? []) recording.push(publication as Publication);
});

// As text, because each library has its own types for the other columns.
const select = (table: string) => `
  SELECT json_build_object(
    'id', id, 'aggregateType', aggregate_type, 'eventType', event_type, 'aggregateId', aggregate_id,
    'tenantId', tenant_id, 'schemaVersion', schema_version, 'payload', payload::text, 'headers', headers,
    'createdAt', created_at)::text AS event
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
    rows.push(...(await query(senderOf(db), select(table), [ids])));
  }
  return rows.map((row) => {
    const { eventType, createdAt, payload: text, ...columns } = JSON.parse(row.event as string);
    const payload = Buffer.from(text ?? "");
    // The rule of the dispatcher: an event type that begins with the aggregate type does not get it twice.
    const prefix = `${columns.aggregateType}.`;
    const type = eventType.toLowerCase().startsWith(prefix.toLowerCase()) ? eventType : prefix + eventType;
    return { ...columns, type, data: parsePayload(payload), payload, committedAt: new Date(createdAt), attempt: 1 };
  });
}

/** A test has no dispatcher that issues tickets, and its database may lack the schema `waljet`. */
const NO_CLAIM = { first: "SELECT 1", trial: "SELECT 1", last: undefined };

/**
 * Runs the worker's handlers on the events, one after the other, with the wrapper, schemas, time limits and rules of a
 * running worker. It leaves out events without a handler, and throws the first error of a handler.
 *
 * @param tx In a test that is rolled back at its end, its transaction. Otherwise each call of a handler is committed.
 */
export async function handle<Tx>(worker: Worker<Tx>, events: readonly Event[], tx?: Tx): Promise<void> {
  const refusal = tx ? undefined : await worker.database.check?.();
  if (refusal) throw new Error(refusal);
  const savepoints = tx ? new Savepoints(worker.database, tx) : undefined;
  const surroundings = { database: savepoints ?? worker.database, wrapper: worker.wrapper };
  const context = new AsyncResource("waljet.test");
  for (const [handler, batch] of tasks(worker.handlers.list(), events)) {
    const attempt = new Attempt(surroundings, handler, batch, NO_CLAIM);
    await context.runInAsyncScope(() => attempt.run()).finally(() => savepoints?.settled());
  }
}

/** Divides the events as the dispatcher would if all of them were ready. */
function tasks(handlers: Handler[], events: readonly Event[]): [Handler, Event[]][] {
  const found: [Handler, Event[]][] = [];
  for (const event of events) {
    const handler = handlers.find(({ types }) => types.some((pattern) => matches(pattern, event.type)));
    if (!handler) continue;
    const [previous, batch] = found.at(-1) ?? [];
    if (previous === handler && batch && batch.length < (handler.batch ?? 1)) batch.push(event);
    else found.push([handler, [event]]);
  }
  return found;
}

function matches(pattern: string, type: string): boolean {
  const parts = pattern.split("*").map((part) => part.replace(/\W/g, "\\$&"));
  return new RegExp(`^${parts.join(".*")}$`, "s").test(type);
}
