/** Reads and writes JSON with integers that a number would round, such as ids of 64 bits. */

/** An escape, a quote or a number. A pattern for whole strings would run out of stack on a long one. */
const TOKEN = /\\.|"|-?\d[\d.eE+-]*/g;

/** Like `JSON.parse`, but an integer beyond 2^53 - 1 becomes a bigint. */
export function parseExactly(json: string): unknown {
  // A reviver makes parsing several times slower.
  if (!hasLargeIntegers(json)) return JSON.parse(json);
  return JSON.parse(json, (_, value, { source = "" }) => (isLargeInteger(source) ? BigInt(source) : value));
}

export function hasLargeIntegers(json: string): boolean {
  if (!/\d{16}/.test(json)) return false;
  let isInString = false;
  return json.matchAll(TOKEN).some(([token]) => {
    if (token === '"') isInString = !isInString;
    return !isInString && isLargeInteger(token);
  });
}

/** Like `JSON.stringify`, but it writes a bigint as a number with all its digits. `inspect` gets all other values. */
export function stringifyExactly(
  data: unknown,
  inspect: (holder: Record<string, unknown>, key: string, value: unknown) => void,
): string | undefined {
  return JSON.stringify(data, function (this: Record<string, unknown>, key, value) {
    if (typeof value === "bigint") return JSON.rawJSON(`${value}`);
    inspect(this, key, value);
    return value;
  });
}

function isLargeInteger(token: string): boolean {
  return /^-?[1-9]\d*$/.test(token) && !Number.isSafeInteger(Number(token));
}
