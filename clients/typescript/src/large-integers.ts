/** The integers of a payload that `JSON.parse` may round, such as ids of 64 bits. */

import { randomUUID } from "node:crypto";
import { type ActiveEvent, type Event, withData } from "./event.js";

/** An escape, a quote or a number. A pattern for whole strings would run out of stack on a long one. */
const TOKEN = /\\.|"|-?\d[\d.eE+-]*/g;

/** Tells the strings that stand for integers from those of a payload. Node 20 does not give a reviver the digits. */
const MARK = randomUUID();

export function hasLargeIntegers(event: Event): boolean {
  return quoteLargeIntegers(event) !== undefined;
}

/** Returns the event with a bigint for each of them. */
export function withBigints(event: ActiveEvent): ActiveEvent {
  const json = quoteLargeIntegers(event);
  return json === undefined ? event : withData(event, JSON.parse(json, unquote));
}

/** Returns the payload with a marked string for each of them, or nothing if it has none. */
function quoteLargeIntegers({ data, payload }: Event): string | undefined {
  const json = data === undefined ? "" : payload.toString();
  if (!/\d{16}/.test(json)) return undefined;
  let isInString = false;
  const quoted = json.replace(TOKEN, (token) => {
    if (token === '"') isInString = !isInString;
    const isLarge = !isInString && /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token));
    return isLarge ? `"${MARK}${token}"` : token;
  });
  return quoted.length > json.length ? quoted : undefined;
}

function unquote(_: string, value: unknown): unknown {
  return typeof value === "string" && value.startsWith(MARK) ? BigInt(value.slice(MARK.length)) : value;
}
