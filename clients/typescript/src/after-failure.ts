/** The options that say what follows a failure. A handler inherits each of them from its worker separately. */

import { describe } from "./errors.js";
import { checkLimit } from "./limits.js";

export interface AfterFailure {
  /** The milliseconds before the first retry. The pauses double, up to the larger of this and an hour. */
  backoff?: number | undefined;
  /** With `"pass"`, a dead letter holds back neither its aggregate nor its schedule. Default: `"park"`. */
  onDead?: "park" | "pass" | undefined;
}

export function checkAfterFailure(given: AfterFailure, inherited: AfterFailure = {}): AfterFailure {
  const { backoff = null, onDead = null } = given;
  return {
    backoff: backoff === null ? inherited.backoff : checkLimit("backoff", backoff),
    onDead: onDead === null ? inherited.onDead : checkOnDead(onDead),
  };
}

function checkOnDead(value: unknown): "park" | "pass" {
  if (value === "park" || value === "pass") return value;
  throw new TypeError(`option onDead is ${describe(value)}, expected "park" or "pass"`);
}
