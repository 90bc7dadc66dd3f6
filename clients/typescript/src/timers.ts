/** Events for later. They wait in the table `waljet.timer`, until the relay moves them into the outbox. */

import { channel } from "node:diagnostics_channel";
import { dueTime, rhythm, type TimerOptions } from "./due-time.js";
import { describe, reason, SQLSTATE, sqlstate } from "./errors.js";
import { checkAddress, checkTenant, type EventDetails, type Id, type OutboxRow } from "./new-event.js";
import { checkOptionNames } from "./options.js";
import { type Queryable, query, type Sender, senderOf } from "./sql.js";
import { warnOnce } from "./warnings.js";

/** Without `tenantId`, a call means the timer without a tenant, or else the only one that matches. */
export type CancelOptions = Pick<TimerOptions, "key"> & Pick<EventDetails, "tenantId">;

export interface TimerNotice {
  id: string;
  /** Missing if the timer was set with `at`, or if an older one has stayed. */
  delay: number | undefined;
}

/** Gets a `TimerNotice` for each timer that is set. `waljet/testing` listens to it. */
export const timerNotices = channel("waljet:timer");

/**
 * Removes a waiting timer, if `tx` commits. True means that its event is never published. False means that there was
 * no such timer, or that it has fired.
 *
 * Cancel before you publish other events of the aggregate: with a relay that polls, a timer that fires between the two
 * calls would come after those events.
 */
export async function cancel(
  tx: Queryable,
  type: string,
  aggregateId: Id,
  options: CancelOptions = {},
): Promise<boolean> {
  const sender = senderOf(tx);
  if (typeof options !== "object")
    throw new TypeError('expected options such as { key: "first" } as the last argument');
  checkOptionNames("cancel", options, ["key", "tenantId"]);
  const values = [type, checkAddress(type, aggregateId).aggregateId, checkKey(options.key)];
  const { tenantId = null } = options;
  if (tenantId !== null) values.push(checkTenant(tenantId));
  const sql = `waljet.cancel(type => $1, aggregate_id => $2, key => $3${tenantId === null ? "" : ", tenant_id => $4"})`;
  return (await call(sender, { sql, values })) === "true";
}

/** A call of a function in SQL, and the values of its parameters. */
interface Call {
  sql: string;
  values: (string | null)[];
}

type NewTimer = Call & TimerNotice;

/** Checks the options, and returns the timer for the event of this row. */
export function newTimer(row: OutboxRow, options: TimerOptions & { table?: string | undefined }): NewTimer {
  const [id, aggregateType, eventType, ...others] = row;
  const { key, replace, table, every, zone } = options;
  const due = every === undefined && zone === undefined ? dueTime(options) : undefined;
  const [first, ...last] = due ? [due.value] : rhythm(options);
  const timing = due
    ? `schedule(due_at => ${due.sql}`
    : "schedule_every(starts_at => $1::text::timestamptz, every => $11::text::interval, zone => $12";
  if (table !== undefined) throw new TypeError("option table is not for a timer, which goes to the relay's own outbox");
  if (replace !== undefined && typeof replace !== "boolean")
    throw new TypeError(`option replace is ${describe(replace)}, expected true or false`);
  const sql = `waljet.${timing},
    key => $2, replace => $3::text::boolean, id => $4::text::uuid, type => $5,
    aggregate_id => $6, payload => $7::text::jsonb, headers => $8::text::jsonb, tenant_id => $9,
    schema_version => $10::text::integer)`;
  return {
    id,
    delay: options.delay,
    // Most drivers drop the server's warnings, so the function leaves its warning in a setting.
    sql: due ? sql : `concat_ws(chr(10), ${sql}, current_setting('waljet.schedule_warning', true))`,
    values: [
      first,
      checkKey(key),
      replace?.toString() ?? null,
      id,
      `${aggregateType}.${eventType}`,
      ...others,
      ...last,
    ],
  };
}

/** Sets the timer, and returns the id of its event. */
export async function schedule(sender: Sender, timer: NewTimer): Promise<string> {
  const [id = "", warning] = (await call(sender, timer)).split("\n");
  if (warning) warnOnce(warning);
  timerNotices.publish({ id, delay: id === timer.id ? timer.delay : undefined } satisfies TimerNotice);
  return id;
}

function checkKey(key: unknown = ""): string {
  if (typeof key === "string" && /\p{Cs}/u.test(key))
    warnOnce("option key has half of a character, expected valid Unicode");
  if (typeof key === "string" && !/\p{Cc}/u.test(key)) return key;
  throw new TypeError(`option key is ${describe(key)}, expected a string without control characters`);
}

/** Returns the function's result as text. Nothing is awaited before the statement is sent. */
async function call(sender: Sender, { sql, values }: Call): Promise<string> {
  const [row = {}] = await query(sender, `SELECT ${sql}::text AS result`, values).catch(explainSetup);
  // The user's library may have renamed the column.
  return String(Object.values(row)[0]);
}

/** Throws the error of a statement about timers, with a hint if the setup has caused it. */
export function explainSetup(cause: unknown): never {
  const hint = setupHint(sqlstate(cause));
  if (!hint) throw cause;
  throw new Error(`could not use timers: ${reason(cause)}\nhint: ${hint}`, { cause });
}

function setupHint(code: string | undefined): string | undefined {
  if (code === SQLSTATE.noPrivilege) return "let the owner of schema waljet run: waljet init --timers --producer ROLE";
  if (code !== SQLSTATE.noSchema && code !== SQLSTATE.noFunction && code !== SQLSTATE.noColumn) return undefined;
  return "timers need waljet's current schema: run `waljet init`, or put the output of `waljet schema` into a migration";
}
