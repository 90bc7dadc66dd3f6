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
  const backoff = unlessObject("backoff", given.backoff, "milliseconds") ?? inherited.backoff;
  const onDead = unlessObject("onDead", given.onDead, '"park" or "pass"') ?? inherited.onDead ?? "park";
  if (onDead !== "park" && onDead !== "pass") {
    throw new TypeError(`option onDead is ${describe(onDead)}, expected "park" or "pass"`);
  }
  return { backoff: backoff === undefined ? undefined : checkLimit("backoff", backoff), onDead };
}

/** Earlier releases have ignored these names, so a program may pass the options of its former queue, such as BullMQ. */
function unlessObject<T>(option: string, value: T, expected: string): T | undefined {
  if (Object(value) !== value) return value;
  warnOnce(`option ${option} is ${describe(value)}, expected ${expected}; it is ignored`, "UnknownOptionWarning");
  return undefined;
}
