/**
 * Finds names of consumers and patterns of types that would silently mean something else.
 * clients/conformance/options.json has the examples on which all libraries agree.
 */

import { describe } from "./errors.js";
import { warnOnce } from "./warnings.js";

/** Half of a surrogate pair would reach the database as another character. */
const CONTROL_CHARACTER = /[\p{Cc}\p{Cs}]/u;
/** A space without a width comes from a copied text. */
export const SPACE_AT_AN_END = /^[\s\u200b]|[\s\u200b]$/;

/** What the workers of job queues emit. As a type, it would be declared for good, and its handler would never run. */
const EMITTER_EVENTS = new Set("error failed completed ready close closed active stalled drained".split(" "));

const MISTAKES_OF_PATTERNS: [mistake: RegExp, expected: string][] = [
  [CONTROL_CHARACTER, "one without a line break or another control character"],
  [/(^|\.)[>#%](\.|$)/, '* as the wildcard, which stands for any characters, as in "order.*"'],
  [/^\.|^[^.]*\.$/, 'a text on both sides of the dot, as in "order.*" or "*.created"'],
  [SPACE_AT_AN_END, "one without white space at its beginning and its end"],
  // The name of a generic class, such as Pair<A, B>, is no list.
  [
    /^[^<]*([,;|]|\.[^<]* [^<]*\.)/,
    'several types as an array, such as ["order.created", "order.paid"]; ' +
      "if this is one type, write * in place of the separator",
  ],
];

export function checkConsumer(name: string): void {
  if (typeof name !== "string" || name === "") throw new TypeError('expected a name such as "billing" first');
  const found = `the name of the consumer is ${describe(name).slice(0, 80)}`;
  if (Buffer.byteLength(name) > 200) throw new RangeError(`${found}, expected 1 to 200 bytes`);
  if (name.includes("\0")) throw new TypeError(`${found}, expected one without the control character NUL`);
  if (CONTROL_CHARACTER.test(name) || SPACE_AT_AN_END.test(name)) {
    warnOnce(
      `${found}, which has a control character, or white space at an end. ` +
        "Each other spelling is another consumer, which gets all events again",
    );
  }
}

export function checkPatterns(types: readonly string[]): void {
  if (types.length === 0 || types.some((type) => typeof type !== "string" || type === "")) {
    throw new TypeError(`the types are ${JSON.stringify(types)}, expected one such as "order.created" or "order.*"`);
  }
  for (const type of types) {
    if (EMITTER_EVENTS.has(type)) {
      throw new TypeError(
        `"${type}" is not a type of event such as "order.created", and a worker is not an event emitter: ` +
          "to see each call and its error, use worker.around()",
      );
    }
    const found = `the type is ${describe(type).slice(0, 80)}`;
    if (Buffer.byteLength(type) > 255) throw new RangeError(`${found}, expected 1 to 255 bytes`);
    for (const [mistake, expected] of MISTAKES_OF_PATTERNS) {
      if (mistake.test(type)) throw new TypeError(`${found}, expected ${expected}`);
    }
  }
}
