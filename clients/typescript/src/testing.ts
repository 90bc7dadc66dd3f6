/** Unit tests of a service need only its database: no relay, no NATS and no dispatcher. */

import { AsyncLocalStorage } from "node:async_hooks";
import { type Event, parsePayload } from "./event.js";
import { callHandler, type Handler, type Transact } from "./handlers.js";
import { publishedIds } from "./publish.js";
import { type Queryable, query, senderOf } from "./sql.js";
import type { Worker } from "./worker.js";

/** The ids of each call of `published` that surrounds the running code. */
const recordings = new AsyncLocalStorage<string[][]>();

publishedIds.subscribe((id) => {
  for (const ids of recordings.getStore() ?? []) ids.push(id as string);
});

// As text, because each library has its own types for the other columns.
const SELECT = `
  SELECT json_build_object(
    'id', id, 'aggregateType', aggregate_type, 'eventType', event_type, 'aggregateId', aggregate_id,
    'tenantId', tenant_id, 'schemaVersion', schema_version, 'payload', payload::text, 'headers', headers,
    'createdAt', created_at)::text AS event
  FROM public.outbox WHERE id = ANY (string_to_array($1, ',')::uuid[]) ORDER BY seq`;

/**
 * Runs `action`, and returns the events that it has passed to `publish`, unless they were rolled back.
 * Tests that run at the same time do not see each other's events.
 *
 * @param db The pool, database or client. In a test that is rolled back at its end, its transaction.
 */
export async function published<Data = unknown>(db: Queryable, action: () => unknown): Promise<Event<Data>[]> {
  const ids: string[] = [];
  await recordings.run([...(recordings.getStore() ?? []), ids], async () => action());
  const rows = await query(senderOf(db), SELECT, [ids.join()]);
  return rows.map((row) => {
    const { eventType, createdAt, payload: text, ...columns } = JSON.parse(row.event as string);
    const payload = Buffer.from(text ?? "");
    // The rule of the dispatcher: an event type that begins with the aggregate type does not get it twice.
    const prefix = `${columns.aggregateType}.`;
    const type = eventType.toLowerCase().startsWith(prefix.toLowerCase()) ? eventType : prefix + eventType;
    return { ...columns, type, data: parsePayload(payload), payload, committedAt: new Date(createdAt), attempt: 1 };
  });
}

/**
 * Runs the worker's handlers on the events, one after the other. It leaves out events without a handler, and throws
 * the first error of a handler.
 *
 * @param tx In a test that is rolled back at its end, its transaction. Otherwise each call of a handler is committed.
 */
export async function handle<Tx>(worker: Worker<Tx>, events: readonly Event[], tx?: Tx): Promise<void> {
  for (const [handler, batch] of tasks(worker.handlers.list(), events)) {
    const transact: Transact<Tx> = async (work) => {
      const plan = { first: "SELECT 1", timeout: handler.timeout };
      await (tx ? work(tx, batch) : worker.database.transaction(plan, async (own) => work(own, batch)));
    };
    await callHandler(handler, { events: batch, transact, signal: () => AbortSignal.timeout(handler.timeout) });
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
