import { describe } from "./errors.js";

/** After so many milliseconds without a request, the dispatcher gives a worker up. */
export const DEFAULT_MAX_SILENCE = 6000;

const HOUR = 3600 * 1000;

/** For how many milliseconds a failing event is tried, unless the user has set `attempts` or `retryFor`. */
export const DEFAULT_RETRY_FOR = 3 * 24 * HOUR;

/** The limits of the protocol. Checked here, a wrong option fails at the start and in the caller's line. */
const LIMITS = {
  concurrency: ["a whole number", 1, 1000],
  batch: ["a whole number", 1, 1000],
  attempts: ["a whole number", 1, 2 ** 31 - 1],
  maxRunning: ["a whole number", 1, 1_000_000],
  retryFor: ["milliseconds", 1, 365 * 24 * HOUR],
  timeout: ["milliseconds", 1, 24 * HOUR],
  maxSilence: ["milliseconds", DEFAULT_MAX_SILENCE, HOUR],
} as const;

export function checkLimit(option: keyof typeof LIMITS, value: number): number {
  const [what, least, most] = LIMITS[option];
  if (Number.isInteger(value) && value >= least && value <= most) return value;
  throw new RangeError(`option ${option} is ${describe(value)}, expected ${what} from ${least} to ${most}`);
}
