/** Warns of a call that looks like a mistake. It is not refused, because a correct program can make it. */

/** Types can be made of data, so the warnings that name them need a limit. */
const MOST_WARNINGS = 1000;

const shown = new Set<string>();

export function warnOnce(message: string, name = "UnusualValueWarning"): void {
  if (shown.has(message) || shown.size >= MOST_WARNINGS) return;
  shown.add(message);
  process.emitWarning(`waljet: ${message}`, name);
}
