/** The limits of the protocol. Checked here, a wrong option fails at the start and in the caller's line. */
const LIMITS = { concurrency: 1000, batch: 1000, timeout: 24 * 3600 * 1000, attempts: 2 ** 31 - 1 };

export function checkLimit(option: keyof typeof LIMITS, value: number): number {
  if (Number.isInteger(value) && value >= 1 && value <= LIMITS[option]) return value;
  const what = option === "timeout" ? "milliseconds" : "a whole number";
  throw new RangeError(`option ${option} is ${JSON.stringify(value)}, expected ${what} from 1 to ${LIMITS[option]}`);
}
