/** The options that say what follows a failure. A handler inherits each of them from its worker separately. */

import { describe } from "./errors.js";
import { checkLimit } from "./limits.js";
import { warnOnce } from "./warnings.js";

export interface AfterFailure {
  /** The milliseconds before the first retry. The pauses double, up to the larger of this and an hour. */
  backoff?: number | undefined;
  /** With `"pass"`, a dead letter holds back neither its aggregate nor its schedule. Default: `"park"`. */
  onDead?: "park" | "pass" | undefined;
}

export function checkAfterFailure(given: AfterFailure, inherited: AfterFailure = {}): AfterFailure {
  return {
    backoff: ifValid(given.backoff, (value) => checkLimit("backoff", value)) ?? inherited.backoff,
    onDead: ifValid(given.onDead, checkOnDead) ?? inherited.onDead,
  };
}

function checkOnDead(value: unknown): "park" | "pass" {
  if (value === "park" || value === "pass") return value;
  throw new TypeError(`option onDead is ${describe(value)}, expected "park" or "pass"`);
}

/** Earlier releases have ignored these names, so a program may pass the options of its former queue, such as BullMQ. */
function ifValid<T>(value: T | undefined, check: (value: T) => T): T | undefined {
  try {
    return value === undefined || value === null ? undefined : check(value);
  } catch (error) {
    warnOnce(`${(error as Error).message}; it is ignored`, "UnknownOptionWarning");
    return undefined;
  }
}
