import { describe } from "./errors.js";
import { warnOfSeconds } from "./warnings.js";

/** After so many milliseconds without a request, the dispatcher gives a worker up. */
export const DEFAULT_MAX_SILENCE = 6000;

const HOUR = 3600 * 1000;

/** For how many milliseconds a failing event is tried, unless the user has set `attempts` or `retryFor`. */
export const DEFAULT_RETRY_FOR = 3 * 24 * HOUR;

/** What `waljet.add_consumer` takes if a declaration has no attempts. */
export const DEFAULT_ATTEMPTS = 15;

/** The limits of the protocol. Checked here, a wrong option fails at the start and in the caller's line. */
const LIMITS = {
  concurrency: ["a whole number", 1, 1000],
  batch: ["a whole number", 1, 1000],
  group: ["a whole number", 1, 1000],
  attempts: ["a whole number", 1, 2 ** 31 - 1],
  maxRunning: ["a whole number", 1, 1_000_000],
  burst: ["a whole number", 1, 1_000_000],
  retryFor: ["milliseconds", 1, 365 * 24 * HOUR],
  backoff: ["milliseconds", 1, 30 * 24 * HOUR],
  timeout: ["milliseconds", 1, 24 * HOUR],
  maxSilence: ["milliseconds", DEFAULT_MAX_SILENCE, HOUR],
} as const;

const STREAM_NAME = /^[^\s\p{Cc}\p{Cs}.*>/\\]+$/u;

export function checkStream(name: string): void {
  if (typeof name === "string" && Buffer.byteLength(name) <= 255 && STREAM_NAME.test(name)) return;
  throw new TypeError(
    `option stream is ${describe(name).slice(0, 80)}, expected a name of 1 to 255 bytes such as "SHIPPING", ` +
      "without white space, control characters or any of . * > / \\",
  );
}

const LIKE_A_RATE = /^\s*\d[\d.]*\s*(?:\/|per\b)\s*\d*\s*(s|sec|second|m|min|minute|h|hour|d|day)s?\b/i;

export function checkLimitName(name: string): string {
  if (typeof name === "string" && LIKE_A_RATE.test(name)) {
    throw new TypeError(
      `option limit is ${describe(name)}, which is only a name and limits nothing: for a rate, set option rate`,
    );
  }
  if (typeof name === "string" && name !== "" && Buffer.byteLength(name) <= 200 && !/\p{Cs}/u.test(name)) return name;
  throw new TypeError(
    `option limit is ${describe(name).slice(0, 80)}, expected a name of 1 to 200 bytes such as "mailer"`,
  );
}

export function checkLimit(option: keyof typeof LIMITS, value: number): number {
  const [what, least, most] = LIMITS[option];
  if (what === "milliseconds") warnOfSeconds(`option ${option}`, value);
  if (Number.isInteger(value) && value >= least && value <= most) return value;
  throw new RangeError(`option ${option} is ${describe(value)}, expected ${what} from ${least} to ${most}`);
}

/** For a flag that plain JavaScript may give any value. A text comes from a variable, and "false" would mean true. */
export function checkSwitch(option: string, value: unknown): void {
  if (typeof value !== "string" || /^(?:|1|true|yes|on)$/i.test(value)) return;
  throw new TypeError(`option ${option} is ${describe(value)}, expected true or false`);
}
