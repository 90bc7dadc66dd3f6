/** Warns of a call that looks like a mistake. It is not refused, because a correct program can make it. */

/** Types can be made of data, so the warnings that name them need a limit. */
const MOST_WARNINGS = 1000;

const shown = new Set<string>();

export function warnOnce(message: string, name = "UnusualValueWarning"): void {
  if (shown.has(message) || shown.size >= MOST_WARNINGS) return;
  shown.add(message);
  process.emitWarning(`waljet: ${message}`, name);
}

/** People mean these numbers as seconds: as milliseconds, they are very short, or no round length of time. */
function looksLikeSeconds(value: number): boolean {
  const step = value <= 10 ? 1 : value < 100 ? 5 : value < 3600 ? 60 : 3600;
  return value > 0 && value % step === 0 && value % 500 !== 0;
}

export function warnOfSeconds(what: string, value: unknown): void {
  if (typeof value !== "number" || !looksLikeSeconds(value)) return;
  warnOnce(`${what} is ${value}, which means ${value / 1000} s, expected milliseconds, and not seconds`);
}
