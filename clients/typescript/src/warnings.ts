/** Warns of a call that looks like a mistake. It is not refused, because a correct program can make it. */

/** Types can be made of data, so the warnings that name them need a limit. */
const MOST_WARNINGS = 1000;

const shown = new Set<string>();

export function warnOnce(message: string, name = "UnusualValueWarning"): void {
  if (shown.has(message) || shown.size >= MOST_WARNINGS) return;
  shown.add(message);
  process.emitWarning(`waljet: ${message}`, name);
}

/** People mean these numbers as seconds: as milliseconds, none is a round length of time. */
const USUAL_SECONDS: unknown[] = [15, 30, 60, 120, 1800, 3600, 7200, 86_400, 3 * 86_400, 7 * 86_400];

export function warnOfSeconds(what: string, value: unknown): void {
  if (!USUAL_SECONDS.includes(value)) return;
  warnOnce(`${what} is ${value}, which means ${Number(value) / 1000} s, expected milliseconds, and not seconds`);
}
