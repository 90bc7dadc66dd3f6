/** After so many milliseconds without a request, the dispatcher gives a worker up. */
export const DEFAULT_MAX_SILENCE = 6000;

const HOUR = 3600 * 1000;

/** The limits of the protocol. Checked here, a wrong option fails at the start and in the caller's line. */
const LIMITS = {
  concurrency: ["a whole number", 1, 1000],
  batch: ["a whole number", 1, 1000],
  attempts: ["a whole number", 1, 2 ** 31 - 1],
  timeout: ["milliseconds", 1, 24 * HOUR],
  maxSilence: ["milliseconds", DEFAULT_MAX_SILENCE, HOUR],
} as const;

export function checkLimit(option: keyof typeof LIMITS, value: number): number {
  const [what, least, most] = LIMITS[option];
  if (Number.isInteger(value) && value >= least && value <= most) return value;
  throw new RangeError(`option ${option} is ${JSON.stringify(value)}, expected ${what} from ${least} to ${most}`);
}
