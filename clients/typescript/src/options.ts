/** Notices a misspelt name, such as `tenant_id` for `tenantId`. Plain JavaScript would ignore it without a word. */

import { warnOnce } from "./warnings.js";

/** Returns a complaint about the first member of `given` that is not known. */
export function unknownMember(what: string, given: object, known: readonly string[]): string | undefined {
  const name = Object.keys(given).find((name) => !known.includes(name));
  return name && `${what} has the unknown member ${name}, expected only ${known.join(", ")}`;
}

/** Warns once, and does not throw: a program may pass a larger object of its own as the options. */
export function warnOfUnknownOption(caller: string, options: object, known: readonly string[]): void {
  const complaint = unknownMember(`the object with the options of ${caller}`, options, known);
  if (complaint) warnOnce(complaint, "UnknownOptionWarning");
}
