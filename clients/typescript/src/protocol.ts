/**
 * The messages between a worker and the dispatcher, and the statements of a worker.
 * See docs/contributing/worker-protocol.md.
 */

import { type Event, parsePayload } from "./event.js";
import type { Handler } from "./handlers.js";
import { DEFAULT_ATTEMPTS, DEFAULT_RETRY_FOR } from "./limits.js";
import { literal } from "./sql.js";
import { OVERTIME } from "./time-limit.js";

const LONGEST_TIMEOUT = 24 * 3600 * 1000;

/** The least revision of a dispatcher. One with a lower revision would silently ignore options, such as a rate. */
const REVISION = 6;

/** The members of a request that change. */
export interface State {
  concurrency: number;
  working: string[];
  answers: Answer[];
}

/** The members that are the same in all requests of a worker. */
interface Identity {
  worker: string;
  handlers: HandlerEntry[];
  max_silence_ms: number | undefined;
  fair: true | undefined;
  retry_for_ms: number | undefined;
  attempts: number | undefined;
}

interface HandlerEntry
  extends Pick<Handler, "types" | "name" | "group" | "rate" | "burst" | "per" | "limit" | "attempts"> {
  retry_for_ms: number | undefined;
  timeout_ms: number;
  batch: number;
  max_running: number | undefined;
  backoff_ms: number | undefined;
  on_dead: "pass" | undefined;
}

/** The options of a worker that the dispatcher has to follow, as the user has set them. */
export interface Terms {
  maxSilence?: number | undefined;
  fair?: boolean | undefined;
  retryFor?: number | undefined;
  attempts?: number | undefined;
}

/**
 * Returns a function that encodes the requests of a worker. It encodes the identity only once, since that is nearly all
 * of a request if there are many handlers.
 */
export function encoderOf(worker: string, handlers: readonly Handler[], terms: Terms): (state: State) => Buffer {
  const identity = Buffer.from(JSON.stringify(identityOf(worker, handlers, terms)).slice(0, -1));
  return (state) => Buffer.concat([identity, Buffer.from(`,${JSON.stringify(state).slice(1)}`)]);
}

function identityOf(worker: string, handlers: readonly Handler[], terms: Terms): Identity {
  const { maxSilence, fair, retryFor, attempts } = terms;
  return {
    worker,
    handlers: handlers.map(entryOf),
    max_silence_ms: maxSilence,
    fair: fair || undefined,
    retry_for_ms: retryFor ?? (attempts ? undefined : DEFAULT_RETRY_FOR),
    attempts,
  };
}

function entryOf(handler: Handler): HandlerEntry {
  const { types, name, timeout, batch = 1, group, rate, burst, maxRunning, per, limit, retryFor, attempts } = handler;
  const limits = { rate, burst, max_running: maxRunning, per, limit };
  const retries = { retry_for_ms: retryFor, attempts, backoff_ms: handler.backoff };
  const on_dead = handler.onDead === "pass" ? "pass" : undefined;
  const timeout_ms = handler.transaction ? timeout : Math.min(timeout + OVERTIME, LONGEST_TIMEOUT);
  return { types, name, timeout_ms, batch, group, ...limits, ...retries, on_dead };
}

export interface Answer {
  task: string;
  outcome: "done" | "failed" | "retry_later" | "rejected" | "timed_out" | "interrupted" | "returned";
  reason?: string;
  stack?: string | undefined;
  sqlstate?: string | undefined;
  retry_after_ms?: number;
  pause?: boolean;
  /** The index of the event at which a group has failed. */
  event?: number | undefined;
}

export interface Reply<E = Event> {
  tasks: Task<E>[];
  /** The revision of the protocol that the dispatcher speaks. Without it, that is 1. */
  revision?: number;
  declare?: boolean;
  /** A handler has to pause, so the tasks that have not started go back. */
  recall?: boolean;
  /** The ids of running tasks whose tickets can no longer be claimed. */
  revoked?: string[];
  error?: string;
}

/** One event, a batch or a group, for one transaction. */
export interface Task<E = Event> {
  id: string;
  ticket: string;
  /** An index into the request's `handlers`. */
  handler: number;
  events: E[];
  /** The worker sets it when a later reply revokes the ticket. */
  isRevoked?: boolean;
  /** The connections of its open transactions. */
  connections?: Set<{ cut?(): void }>;
}

interface EventHead {
  id: string;
  type: string;
  aggregate_type: string | null;
  aggregate_id: string | null;
  tenant_id: string | null;
  schema_version: number | null;
  committed_at: string | null;
  attempt: number;
  is_last_attempt?: boolean;
  headers: Record<string, string>;
  size: number;
}

/** Reads a line of JSON, and the payloads behind it. */
export function decodeReply(message: Uint8Array): Reply {
  const body = Buffer.from(message.buffer, message.byteOffset, message.byteLength);
  const lineFeed = body.indexOf("\n");
  let offset = lineFeed < 0 ? body.length : lineFeed + 1;
  const reply: Partial<Reply<EventHead>> = JSON.parse(body.toString("utf8", 0, offset));
  const decodeEvent = (head: EventHead): Event => {
    const payload = body.subarray(offset, offset + head.size);
    if (payload.length !== head.size) throw new Error(`the payload of event ${head.id} is incomplete`);
    offset += head.size;
    return {
      id: head.id,
      type: head.type,
      aggregateType: head.aggregate_type,
      aggregateId: head.aggregate_id ?? "",
      tenantId: head.tenant_id,
      schemaVersion: head.schema_version ?? 1,
      data: parsePayload(payload),
      payload,
      headers: head.headers,
      committedAt: head.committed_at ? new Date(head.committed_at) : null,
      attempt: head.attempt,
      isLastAttempt: head.is_last_attempt ?? false,
    };
  };
  return { ...reply, tasks: (reply.tasks ?? []).map((task) => ({ ...task, events: task.events.map(decodeEvent) })) };
}

export interface Declaration {
  name: string;
  types: string[];
  /** Those of the types that also get their earlier events. */
  firstTypes: string[];
  start: "first" | "new" | undefined;
  attempts: number | undefined;
  stream: string | undefined;
}

/** Returns why the worker must not run the tasks of this reply, if there is a reason. */
export function refusalOf({ revision = 1 }: Reply): Error | undefined {
  if (revision >= REVISION) return undefined;
  return new Error(
    `the dispatcher has revision ${revision} of the worker protocol, but this library needs at least ${REVISION}\n` +
      "hint: run `waljet init` of this library's release for this database, and upgrade all dispatchers to that release",
  );
}

/** Evaluates to "first", and tells `waljet.add_consumer` that the user has not chosen it. */
const DEFAULT_START = "set_config('waljet.default_start', 'first', true)";

/** Returns the statement whose column `subject` says where to send requests. */
export function declareStatement({ name, types, firstTypes, start, attempts, stream }: Declaration): string {
  const values = [literal(name), `ARRAY[${types.map(literal)}]`, start ? literal(start) : DEFAULT_START];
  values.push(String(attempts ?? DEFAULT_ATTEMPTS));
  values.push(stream ? literal(stream) : "NULL", `ARRAY[${firstTypes.map(literal)}]::text[]`);
  return `SELECT waljet.add_consumer(${values}) AS subject`;
}

/** The statements that mark the events of a task as done. */
export interface Claim {
  /** Begins the transaction. With an inbox, its column `is_new` has a boolean for each event. */
  first: string;
  /** Allows the commit. Until then, the database refuses a COMMIT of the handler or of its library. */
  last: string | undefined;
}

export function claimOf({ ticket, events }: Task, options: { inbox: string | undefined; usesGuard: boolean }): Claim {
  const { inbox, usesGuard } = options;
  const claim = `SELECT waljet.claim(${literal(ticket)}, ${usesGuard})`;
  const last = usesGuard ? "CLOSE waljet_guard" : undefined;
  if (inbox === undefined) return { first: claim, last };
  // With a list of values, each size of a task would get an entry in pg_stat_statements.
  const ids = literal(JSON.stringify(events.map(({ id }) => id)));
  const calls = `SELECT waljet.first_time_exact(${literal(inbox)}, id) FROM json_array_elements_text(${ids}) id`;
  return { first: `${claim}, ARRAY(${calls}) AS is_new`, last };
}
