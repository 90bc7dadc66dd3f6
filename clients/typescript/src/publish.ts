import { channel } from "node:diagnostics_channel";
import { isDate } from "node:util/types";
import { warnOfPublishingAlone } from "./alone.js";
import { isInFuture, TIMER_OPTIONS, type TimerOptions, timerOption } from "./due-time.js";
import { describe, reason, SQLSTATE, sqlstate } from "./errors.js";
import { isThenable } from "./json.js";
import { warnOfTooLarge } from "./message-size.js";
import { COLUMNS, type EventDetails, type Id, type NewEvent, type OutboxRow, toRow } from "./new-event.js";
import { checkMembers, checkOptionNames } from "./options.js";
import { type Queryable, query, type Sender, senderOf } from "./sql.js";
import { newTimer, schedule } from "./timers.js";
import { traceHeaders } from "./tracing.js";

export interface PublishManyOptions {
  /** Says that the events are the only write, so that they need no transaction. */
  alone?: boolean | undefined;
  /** The outbox, as `schema.name` or `name`, without quotes. Default: `public.outbox`. */
  table?: string | undefined;
}

export interface PublishOptions extends EventDetails, PublishManyOptions, TimerOptions {}

export interface Publication {
  /** As it is written in SQL. */
  table: string;
  ids: string[];
}

/** Gets a `Publication` for each insert. `waljet/testing` listens to it. */
export const publications = channel("waljet:publication");

const DETAILS = ["tenantId", "schemaVersion", "headers"];
const EVENT_MEMBERS = ["type", "aggregateId", "data", ...DETAILS];
const MANY_OPTIONS = ["alone", "table"];
const OPTIONS = [...DETAILS, ...MANY_OPTIONS, ...TIMER_OPTIONS];

// Without RETURNING, the service's role needs only the privilege INSERT.
const ONE_ROW = "VALUES ($1::text::uuid, $2, $3, $4, $5::text::jsonb, $6::text::jsonb, $7, $8::text::integer)";

/** One parameter has all rows, since a statement can have only 65,535 of them. */
const MANY_ROWS = `
  SELECT (r->>0)::uuid, r->>1, r->>2, r->>3, (r->>4)::jsonb, (r->>5)::jsonb, r->>6, (r->>7)::integer
  FROM jsonb_array_elements($1::text::jsonb) WITH ORDINALITY AS events (r, n) ORDER BY n`;

/**
 * Inserts an event into the outbox, and returns its id. The event is sent if, and only if, `tx` commits.
 * With `delay` or `at`, it sets a timer: the event is published later, unless it is replaced or cancelled before.
 * With `every`, the timer repeats.
 *
 * @param tx The transaction that changes the data: a client of pg, or a transaction of another library.
 * @param type The kind of aggregate and what has happened to it, such as `order.created`.
 * @param aggregateId Which one it is. The events of one aggregate keep their order.
 * @param data The content, as `JSON.stringify` takes it, or with bigints. A Map, a Set, a Promise or an Error is refused.
 *   For a timer without data, pass `null`.
 */
export async function publish(
  tx: Queryable,
  type: string,
  aggregateId: Id,
  data?: unknown,
  given?: PublishOptions,
): Promise<string> {
  const options = optionsOf(given);
  if (given === undefined && looksLikeOptions(data)) {
    throw new TypeError(
      `the data of ${type} looks like the options of publish, which would have no effect there. Pass them after the ` +
        "data, as in publish(tx, type, id, null, { delay }); if it is the data, pass {} as the last argument",
    );
  }
  // Nothing is awaited before the insert. If the caller forgets `await`, its COMMIT would otherwise come first.
  const [sender, table] = [senderOf(tx), quoteTable(options.table)];
  checkOptionNames("publish", options, OPTIONS);
  const row = toRow({ ...options, type, aggregateId, data }, traceHeaders());
  const timer = timerOption(options) && newTimer(row, options);
  if (sender.isOutsideTransaction && !options.alone) warnOfPublishingAlone(publish);
  const id = await (timer ? schedule(sender, timer) : insert(sender, table, row));
  await warnOfTooLarge(sender, [row]);
  return id;
}

async function insert(sender: Sender, table: string, row: OutboxRow): Promise<string> {
  await query(sender, `INSERT INTO ${table} (${COLUMNS}) ${ONE_ROW}`, row).catch(explainColumns);
  publications.publish({ table, ids: [row[0]] } satisfies Publication);
  return row[0];
}

/** Inserts events with one statement and in their order, and returns their ids. If one is refused, none is inserted. */
export async function publishMany(
  tx: Queryable,
  events: Iterable<NewEvent>,
  options: PublishManyOptions = {},
): Promise<string[]> {
  const [sender, table, trace] = [senderOf(tx), quoteTable(options.table), traceHeaders()];
  refuseTimer("the options", options);
  const rows = [...events].map((event, index) => {
    refuseTimer(`event ${index}`, event);
    checkMembers(`event ${index}`, event, EVENT_MEMBERS);
    return toRow(event, trace);
  });
  checkOptionNames("publishMany", options, MANY_OPTIONS);
  if (rows.length === 0) return [];
  if (sender.isOutsideTransaction && !options.alone) warnOfPublishingAlone(publishMany);
  await query(sender, `INSERT INTO ${table} (${COLUMNS}) ${MANY_ROWS}`, [JSON.stringify(rows)]).catch(explainColumns);
  const ids = rows.map(([id]) => id);
  publications.publish({ table, ids } satisfies Publication);
  await warnOfTooLarge(sender, rows);
  return ids;
}

function explainColumns(cause: unknown): never {
  const code = sqlstate(cause);
  if (code !== SQLSTATE.noColumn && code !== SQLSTATE.otherType) throw cause;
  const hint =
    "publish writes only to a table with the columns of waljet's outbox; for a table of your own, keep your own INSERT";
  throw new Error(`could not publish: ${reason(cause)}\nhint: ${hint}`, { cause });
}

/** Refuses the calls whose author has meant a timer, and whose event would be published at once. */
function optionsOf(given: PublishOptions | undefined): PublishOptions {
  // Plain JavaScript may pass `isLater && { delay }`.
  if (!given) return {};
  if (typeof given === "object" && !isDate(given) && !isThenable(given) && !(Symbol.iterator in given)) {
    return given;
  }
  throw new TypeError(
    `the last argument of publish is ${describe(given).slice(0, 80)}, expected options such as { delay } or { at }`,
  );
}

/** Payloads also have these members, so one of them alone is no sign of a mistake. */
const EVERYDAY_OPTIONS = ["at", "key", "table", "zone", "replace"];

/** It goes by the names where it can, so that the first call fails, and not one with unusual values. */
function looksLikeOptions(data: unknown): boolean {
  if (typeof data !== "object" || data === null || Symbol.iterator in data) return false;
  const names = Object.keys(data);
  if (!names.every((name) => OPTIONS.includes(name))) return false;
  return names.some((name) => !EVERYDAY_OPTIONS.includes(name)) || isInFuture((data as TimerOptions).at);
}

/** A mere warning would send the events at once. */
function refuseTimer(where: string, given: object): void {
  const option = timerOption(given);
  if (option) throw new TypeError(`publishMany sets no timers, but found ${option} in ${where}: call publish for each`);
}

function quoteTable(table = "public.outbox"): string {
  if (!/^[^.]+(?:\.[^.]+)?$/.test(table)) {
    throw new TypeError(`option table is ${JSON.stringify(table)}, expected a name such as "shop.outbox"`);
  }
  return table.replace(/[^.]+/g, (name) => `"${name.replaceAll('"', '""')}"`);
}
