/** Turns an event into a row of the outbox. It refuses what the relay would make a dead letter of. */

import { randomUUID } from "node:crypto";
import { isThenable, payloadOf } from "./json.js";
import { SPACE_AT_AN_END } from "./names.js";
import { warnOnce } from "./warnings.js";

export type Id = string | number | bigint;

export interface EventDetails {
  /** Whose event it is. Webhooks go only to the targets of this tenant. */
  tenantId?: Id | null | undefined;
  /** The version of the schema of `data`. Default: 1. */
  schemaVersion?: number | undefined;
  /** Further headers of the message. */
  headers?: Record<string, string> | undefined;
}

/** An event for `publishMany`. */
export interface NewEvent extends EventDetails {
  /** The kind of aggregate and what has happened to it, such as `order.created`. */
  type: string;
  /** Which one it is. The events of one aggregate keep their order. */
  aggregateId: Id;
  /** The content, as `JSON.stringify` takes it, or with bigints. A Map, a Set, a Promise or an Error is refused. */
  data?: unknown;
}

export const COLUMNS = "id, aggregate_type, event_type, aggregate_id, payload, headers, tenant_id, schema_version";

/** The values of `COLUMNS`, as text. */
export type OutboxRow = [id: string, ...others: (string | null)[]];

const MISTAKES_OF_TYPES: [form: RegExp, expected: string][] = [
  [SPACE_AT_AN_END, "one without white space at its ends"],
  [/(^|\.)[*>#%](\.|$)/, "one without a wildcard, since only handlers have patterns"],
  [/^([^.]+)\.\1\./i, "its first part once, since handlers get it only once"],
];

export function toRow(event: NewEvent, traceHeaders: Record<string, string>): OutboxRow {
  const { type, data, tenantId = null, schemaVersion, headers } = event;
  const { aggregateType, eventType, aggregateId } = checkAddress(type, event.aggregateId);
  // Only here, since `cancel` has to reach every timer that waits.
  for (const [form, expected] of MISTAKES_OF_TYPES) {
    if (form.test(type)) throw new TypeError(`the event's type is ${JSON.stringify(type)}, expected ${expected}`);
  }
  if (/^ +$/.test(aggregateId)) throw new TypeError("aggregateId is only blanks, expected a string or a number");
  const tenant = tenantId === null ? null : checkTenant(tenantId);
  const allHeaders = { ...traceHeaders, ...checkHeaders(headers ?? {}) };
  for (const name of ["Aggregate-Type", "Event-Type"]) {
    if (![type, aggregateType, eventType].includes(headers?.[name] ?? type)) {
      throw new TypeError(
        `header ${name} of ${type} changes the type that handlers get, expected a name such as X-${name}`,
      );
    }
  }
  checkSize([type, aggregateId, tenant, ...Object.entries(allHeaders).flat()]);
  const [payload, version] = [payloadOf(type, data), String(schemaVersion ?? 1)];
  return [randomUUID(), aggregateType, eventType, aggregateId, payload, JSON.stringify(allHeaders), tenant, version];
}

/** Returns the columns that say what has happened, and to which aggregate. */
export function checkAddress(type: string, id: Id): { aggregateType: string; eventType: string; aggregateId: string } {
  const [, aggregateType, eventType] = /^([^.]+)\.(.+)$/s.exec(type) ?? [];
  if (!aggregateType || !eventType) {
    throw new TypeError(`the event's type is ${JSON.stringify(type)}, expected two parts such as "order.created"`);
  }
  checkText("type", type);
  return { aggregateType, eventType, aggregateId: checkText("aggregateId", idText("aggregateId", id)) };
}

export function checkTenant(tenantId: Id): string {
  return checkText("tenantId", idText("tenantId", tenantId));
}

function checkText(name: string, text: string): string {
  if (/\p{Cc}/u.test(text)) throw new TypeError(`${name} has a control character such as a line break`);
  if (/\p{Cs}/u.test(text)) warnOnce(`${name} has half of a character, expected valid Unicode`);
  return text;
}

/** Refuses what would put all events under one id, such as "undefined" or "[object Object]". */
function idText(name: string, id: unknown): string {
  if (typeof id === "number" && Number.isFinite(id) && Math.abs(id) > Number.MAX_SAFE_INTEGER) {
    throw new RangeError(
      `${name} is a number beyond 2^53 - 1, which may have lost digits, expected a string or a bigint`,
    );
  }
  if ((typeof id === "string" && id !== "") || typeof id === "bigint" || Number.isFinite(id)) return String(id);
  if (typeof id === "object" && id !== null) {
    throw new TypeError(`${name} is an object, expected a string or a number: publish(tx, type, aggregateId, data)`);
  }
  throw new TypeError(`${name} is ${id === "" ? "empty" : String(id)}, expected a string or a number`);
}

/** Visible ASCII without a colon. */
const HEADER_NAME = /^[!-9;-~]+$/;
const RESERVED_NAME = /^(?:nats-|waljet-|(?:status|description|kv-operation)$)/i;

function checkHeaders(headers: Record<string, unknown>): Record<string, unknown> {
  // The members of a Map or of the class Headers would be lost without a word.
  if (typeof headers !== "object" || Symbol.iterator in headers || isThenable(headers)) {
    throw new TypeError('headers is not a plain object, expected one such as { "Correlation-Id": "7" }');
  }
  for (const [name, value] of Object.entries(headers)) {
    const problem = headerProblem(name, value);
    if (problem) throw new TypeError(`header ${JSON.stringify(name)} ${problem}`);
  }
  return headers;
}

function headerProblem(name: string, value: unknown): string | undefined {
  if (!HEADER_NAME.test(name)) return "has an invalid name, expected visible ASCII characters without a colon";
  if (RESERVED_NAME.test(name)) {
    return "is reserved, expected a name other than Nats-…, Waljet-…, Status, Description and KV-Operation";
  }
  // A Date is an object, but a string in JSON.
  const sent: unknown = JSON.parse(JSON.stringify(value) ?? "null");
  if (sent === null && value !== null && value !== undefined) {
    warnOnce(`header ${name} has no value in JSON, and is left out, expected a string`);
  }
  if (typeof sent === "object" && sent !== null) return "is an object or an array, expected a string";
  if (typeof sent === "string" && /\p{Cc}/u.test(sent)) {
    return "has a control character such as a line break: put that text into the data";
  }
  return undefined;
}

const HEADERS_LIMIT = 65_535;

/** The relay adds headers of its own, so it can still refuse an event that is just below the limit. */
function checkSize(texts: unknown[]): void {
  const text = texts.join("");
  // A byte that is not ASCII is sent as three, such as =C3.
  const size = Buffer.byteLength(text) + 2 * Buffer.byteLength(text.replace(/[ -~]+/g, ""));
  if (size <= HEADERS_LIMIT) return;
  throw new RangeError(
    `the event's headers, type and ids have more than ${HEADERS_LIMIT} bytes: put long texts into the data`,
  );
}
