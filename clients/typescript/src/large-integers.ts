/** Reads and writes JSON with integers that a number would round, such as ids of 64 bits. */

import { randomUUID } from "node:crypto";

/** An escape, a quote or a number. A pattern for whole strings would run out of stack on a long one. */
const TOKEN = /\\.|"|-?\d[\d.eE+-]*/g;

/** Tells the strings that stand for integers from those of a payload. Node 20 has no other way to pass the digits. */
const MARK = randomUUID();
const MARKED = new RegExp(`"${MARK}(-?\\d+)"`, "g");

/** Like `JSON.parse`, but an integer beyond 2^53 - 1 becomes a bigint. */
export function parseExactly(json: string): unknown {
  const marked = markLargeIntegers(json);
  return marked === undefined ? JSON.parse(json) : JSON.parse(marked, toBigint);
}

export function hasLargeIntegers(json: string): boolean {
  return markLargeIntegers(json) !== undefined;
}

/** Like `JSON.stringify`, but it writes a bigint as a number with all its digits. `inspect` gets all other values. */
export function stringifyExactly(
  data: unknown,
  inspect: (holder: Record<string, unknown>, key: string, value: unknown) => void,
): string | undefined {
  let hasBigints = false;
  const json: string | undefined = JSON.stringify(data, function (this: Record<string, unknown>, key, value) {
    if (typeof value === "bigint") {
      hasBigints = true;
      return `${MARK}${value}`;
    }
    inspect(this, key, value);
    return value;
  });
  return hasBigints ? json.replace(MARKED, "$1") : json;
}

/** Returns the JSON with a marked string for each large integer, or nothing if it has none. */
function markLargeIntegers(json: string): string | undefined {
  if (!/\d{16}/.test(json)) return undefined;
  let isInString = false;
  const marked = json.replace(TOKEN, (token) => {
    if (token === '"') isInString = !isInString;
    const isLarge = !isInString && /^-?[1-9]\d*$/.test(token) && !Number.isSafeInteger(Number(token));
    return isLarge ? `"${MARK}${token}"` : token;
  });
  return marked.length > json.length ? marked : undefined;
}

function toBigint(_: string, value: unknown): unknown {
  return typeof value === "string" && value.startsWith(MARK) ? BigInt(value.slice(MARK.length)) : value;
}
