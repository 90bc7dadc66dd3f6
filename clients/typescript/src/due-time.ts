/** Reads the options that make a timer of an event. It refuses a time that could mean different moments. */

import { isDate } from "node:util/types";
import { describe } from "./errors.js";
import { warnOfSeconds, warnOnce } from "./warnings.js";

export interface TimerOptions {
  /** The event is published after so many milliseconds on the database's clock, unless it is cancelled before. */
  delay?: number | undefined;
  /** The event is published at this time: a Date, or a text such as `2030-01-05T10:00:00+01:00`. */
  at?: Date | string | undefined;
  /**
   * Makes it a repeating timer: a text such as `"1 day"` or `"1 month"`, or milliseconds. `at` then only fixes the
   * rhythm. Setting the same schedule again changes nothing, and only `cancel` ends it.
   */
  every?: string | number | undefined;
  /** The time zone whose calendar counts the days and months of `every`, such as `Europe/Berlin`. Default: UTC. */
  zone?: string | undefined;
  /** Tells apart several timers of one type and aggregate. */
  key?: string | undefined;
  /**
   * By default, a timer replaces the one that waits, but a different payload without a `key` is an error. `true` allows
   * that. With `false`, the waiting timer stays, and its id is returned.
   */
  replace?: boolean | undefined;
}

export const TIMER_OPTIONS = ["delay", "at", "every", "zone", "key", "replace"] as const;

/** Returns the name of the first option of a timer that is set. */
export function timerOption(options: object): string | undefined {
  return TIMER_OPTIONS.find((name) => (options as TimerOptions)[name] !== undefined);
}

/** The argument `due_at` of `waljet.schedule`: an expression with the parameter `$1`, and the value for that. */
export interface DueTime {
  sql: string;
  value: string;
}

export function dueTime(options: TimerOptions): DueTime {
  const { delay, at } = options;
  if (delay !== undefined && at !== undefined) throw new TypeError("options delay and at are both set, expected one");
  if (at !== undefined) return { sql: "$1::text::timestamptz", value: checkUnit(timeText(at)) };
  if (delay === undefined) {
    throw new TypeError(`option ${timerOption(options)} is only for a timer, expected delay or at beside it`);
  }
  if (isTimestamp(checkDelay("option delay", delay))) {
    throw new RangeError(
      "option delay looks like a timestamp, expected the milliseconds from now: for a point in time, set at",
    );
  }
  return { sql: "clock_timestamp() + $1::text::float8 * interval '1 ms'", value: String(delay) };
}

/** The arguments `starts_at`, `every` and `zone` of `waljet.schedule_every`. */
export function rhythm({ delay, at, every, zone }: TimerOptions): [string | null, string, string] {
  if (every === undefined) throw new TypeError("option zone is only for a repeating timer, expected every beside it");
  if (delay !== undefined) {
    throw new TypeError(
      "options delay and every are both set, so each call would move the times: use at, or only every",
    );
  }
  if (zone !== undefined && typeof zone !== "string") {
    throw new TypeError(`option zone is ${describe(zone)}, expected a name such as "Europe/Berlin"`);
  }
  const [start, interval] = [at === undefined ? null : timeText(at), intervalText(every)];
  if (zone === undefined && isLocal(at) && countsDays(interval)) {
    warnOnce(
      "a timer repeats by the calendar of UTC, and not by that of its option at, so its local hour and day can change; " +
        'set zone, such as zone: "Europe/Berlin", or zone: "UTC" if you mean that',
    );
  }
  return [start, interval, zone ?? "UTC"];
}

/** A Date does not tell how it was made, so it counts as a time in the zone of the process. */
function isLocal(at: unknown): boolean {
  return isDate(at) ? at.getTimezoneOffset() !== 0 : typeof at === "string" && !/(?:Z|[+-][0:]+)$/i.test(at);
}

const SECONDS: Record<string, number> = { s: 1, m: 60, h: 3600 };

/** Whether the times depend on a zone. As in the database, 24 hours are a day. */
function countsDays(interval: string): boolean {
  let seconds = 0;
  for (const [, count, unit = ""] of interval.toLowerCase().matchAll(/([\d.]+) *(mo|[a-z])/g)) {
    const length = SECONDS[unit];
    if (!length) return true;
    seconds += Number(count) * length;
  }
  return seconds % (24 * 3600) === 0;
}

/** The database reads the text, since only it knows the months and the time zones that the relay goes by. */
function intervalText(every: unknown): string {
  warnOfSeconds("option every", every);
  if (typeof every === "string" && /\d *M(?![A-Za-z])/.test(every)) {
    throw new RangeError(
      `option every is ${describe(every)}, in which M means minutes, expected "minutes" or "months"`,
    );
  }
  if (typeof every === "string" && /^(?: *\d+(?:\.\d+)? *[a-z]+)+ *$/i.test(every)) return every;
  if (typeof every === "number" && every >= 1000 && every <= LONGEST_DELAY) return `${every / 1000} seconds`;
  throw new RangeError(
    `option every is ${describe(every)}, expected a text such as "1 day", or milliseconds from 1000 to 100 years`,
  );
}

const YEAR = 365 * 24 * 3600 * 1000;

/** Whether a length of time is rather a point in time, in milliseconds since 1970. */
export function isTimestamp(milliseconds: number): boolean {
  const ahead = milliseconds - Date.now();
  // A test may have set its clock to 1970.
  return milliseconds >= 1e12 && ahead >= -YEAR && ahead <= 20 * YEAR;
}

/** The clocks of the database and of this machine can differ by so many milliseconds. */
const CLOCK_SKEW = 5000;

export function isInFuture(at: unknown): boolean {
  const time = isDate(at) || typeof at === "string" ? new Date(at).getTime() : at;
  return typeof time === "number" && time > Date.now() + CLOCK_SKEW;
}

const LONGEST_DELAY = 100 * 365.25 * 24 * 3600 * 1000;

export function checkDelay(what: string, delay: unknown): number {
  // Tests take one millisecond to step over a boundary.
  if (delay !== 1) warnOfSeconds(what, delay);
  if (typeof delay === "number" && delay >= 0 && delay <= LONGEST_DELAY) return delay;
  throw new RangeError(`${what} is ${describe(delay)}, expected milliseconds from 0 to 100 years`);
}

const DAY = /(?!0000)\d{4}-\d\d-\d\d/;
const TIME = /(?:[01]\d|2[0-3]):[0-5]\d(?::[0-5]\d(?:\.\d{1,9})?)?/;
const OFFSET = /Z|[+-](?:0\d|1[0-5])(?::?[0-5]\d)?/;
const MOMENT = new RegExp(`^(${DAY.source})[T ]${TIME.source}(?:${OFFSET.source})$`, "i");

/** A text stays as it is, since a Date would lose its microseconds. */
function timeText(at: unknown): string {
  // For an invalid Date, `toJSON` returns null.
  const text: unknown = isDate(at) ? at.toJSON() : at;
  const day = typeof text === "string" ? MOMENT.exec(text)?.[1] : undefined;
  // JavaScript would take February 30 for a day in March.
  if (day && new Date(day).toJSON()?.startsWith(day)) return text as string;
  throw new RangeError(
    `option at is ${describe(at)}, expected a valid Date before the year 10000, or a time with its time zone, ` +
      'such as "2030-01-05T10:00:00Z" or "2030-01-05T11:00:00+01:00"',
  );
}

/** A Date that was made of seconds is in January 1970. */
function checkUnit(text: string): string {
  const time = Date.parse(text);
  if (time > 0 && time < YEAR && Date.now() > YEAR) {
    throw new RangeError("option at is in 1970, like a timestamp in the wrong unit, expected new Date(milliseconds)");
  }
  return text;
}
