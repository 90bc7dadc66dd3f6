/** Says why a schema has refused a payload, without a value of that payload. Reasons are stored, logged and shown. */

export interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

/** A reason has no room for more. */
const MOST_ISSUES = 10;
const LONGEST_MESSAGE = 1000;

const HIDDEN = "…";
const WORD = /[\p{L}\p{M}\p{N}]+/gu;
/** The name of a field. Other keys, such as addresses, are data. */
const NAME = /^(?:[\p{L}_$][\p{L}\p{N}_$-]{0,63})$/u;
/** A shorter text is hidden only as a whole word, since most messages would contain it by chance. */
const SHORTEST_PART = 4;

/** Libraries such as valibot and ArkType quote the value, and so can the user's own messages. */
export function describeIssues(issues: readonly Issue[], data: unknown): string {
  const hide = hiderOf(data);
  const describe = ({ message, path }: Issue) => `${placeOf(path)}: ${hide(String(message).slice(0, LONGEST_MESSAGE))}`;
  return issues.slice(0, MOST_ISSUES).map(describe).join("; ");
}

/** Returns the issues of an error that a schema has thrown, as `parse` of zod and valibot does. */
export function issuesOf(error: unknown): readonly Issue[] | undefined {
  const issues = (error as { issues?: unknown }).issues;
  const isList = Array.isArray(issues) && issues.length > 0;
  return isList && issues.every((issue) => typeof issue?.message === "string") ? issues : undefined;
}

function placeOf(path: Issue["path"]): string {
  const keys = (path ?? []).map((step) => (typeof step === "object" ? step.key : step));
  return ["data", ...keys.map((key) => (typeof key === "number" || NAME.test(String(key)) ? String(key) : "*"))].join(
    ".",
  );
}

/** It also goes by words, since a message may quote a value in part, with escapes, or in another case. */
function hiderOf(data: unknown): (message: string) => string {
  const values = [...new Set(valuesOf(data).flatMap((text) => [text, JSON.stringify(text).slice(1, -1)]))];
  const whole = values.filter((text) => text.length >= SHORTEST_PART || (text.trim() && !text.match(WORD)));
  whole.sort((a, b) => b.length - a.length);
  const words = new Set(values.flatMap((text) => text.toLowerCase().match(WORD) ?? []));
  const longWords = [...words].filter((word) => word.length > 4 * SHORTEST_PART).join(" ");
  const isOfPayload = (word: string) => words.has(word) || (word.length >= SHORTEST_PART && longWords.includes(word));
  return (message) =>
    whole
      .reduce((text, value) => text.replaceAll(value, HIDDEN), message)
      .replace(WORD, (word) => (isOfPayload(word.toLowerCase()) ? HIDDEN : word));
}

/** Without recursion, since a payload can be nested deeply. */
function valuesOf(data: unknown): string[] {
  const values: string[] = [];
  const pending = new Set([data]);
  for (const value of pending) {
    if (value === null || value === undefined) continue;
    if (typeof value !== "object") values.push(String(value));
    else for (const member of Object.values(value)) pending.add(member);
    if (typeof value === "object" && !Array.isArray(value)) {
      for (const key of Object.keys(value)) if (!NAME.test(key)) values.push(key);
    }
  }
  return values;
}
