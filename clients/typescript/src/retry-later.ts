import { isDate } from "node:util/types";
import { isTimestamp } from "./due-time.js";
import { describe, findCause, mark } from "./errors.js";
import { warnOfSeconds, warnOnce } from "./warnings.js";

export interface RetryLaterOptions {
  /** The handler gets no other event until then, in any worker. With `per: "tenant"`, none of this event's tenant. */
  pause?: boolean | undefined;
}

/** The limit of the protocol, in milliseconds. */
const LONGEST_DELAY = 30 * 24 * 3600 * 1000;

/**
 * Thrown by a handler that wants its event again later. The transaction is rolled back, and the event's aggregate
 * waits. That is no attempt, but the worker's `retryFor` runs.
 */
export class RetryLater extends Error {
  override readonly name = "RetryLater";
  /** In whole milliseconds, from 0 to 30 days. */
  readonly delay: number;
  readonly pause: boolean;

  /**
   * @param after Milliseconds, or a Date. A text is read as the HTTP header `Retry-After`: it has **seconds**, or a
   * date. A time in the past means now, and more than 30 days mean 30 days.
   */
  constructor(after: number | string | Date, { pause = false }: RetryLaterOptions = {}) {
    warnOfSeconds("the time of RetryLater", after);
    let wanted = milliseconds(after);
    // Some providers name the end of a limit in this way. A number far ahead still means the longest delay.
    if (isTimestamp(wanted) && !isDate(after) && !HTTP_DATE.test(String(after))) {
      warnOnce("the time of RetryLater looks like a timestamp, and is taken as one: for a point in time, pass a Date");
      wanted -= Date.now();
    }
    const delay = Math.min(Math.max(Math.ceil(wanted), 0), LONGEST_DELAY);
    if (Number.isNaN(delay)) {
      throw new TypeError(
        `the time of RetryLater is ${describe(after)}, expected milliseconds, a Date, or the text of a header ` +
          'Retry-After; give a missing header a default, as in headers.get("retry-after") ?? 5000',
      );
    }
    super(`the handler has asked to retry in ${delay} ms`);
    this.delay = delay;
    this.pause = Boolean(pause);
  }

  static {
    mark(RetryLater, "RetryLater");
  }
}

/** Returns the `RetryLater` that `error` is or contains, also one of another copy of this package. */
export function findRetryLater(error: unknown): RetryLater | undefined {
  return findCause(error, "RetryLater") as RetryLater | undefined;
}

const SECONDS = /^\s*[+-]?\d+(?:\.\d+)?\s*$/;
/** `Date.parse` alone would also find a date in a text such as "retry in 5". */
const HTTP_DATE = /^\s*[a-z]{3}, \d\d? [a-z]{3} \d{4} \d\d:\d\d:\d\d GMT\s*$/i;

/** Returns NaN for a value that is no time. */
function milliseconds(after: unknown): number {
  if (typeof after === "number") return after;
  if (isDate(after)) return after.getTime() - Date.now();
  if (typeof after !== "string") return Number.NaN;
  if (SECONDS.test(after)) return Number(after) * 1000;
  return HTTP_DATE.test(after) ? Date.parse(after) - Date.now() : Number.NaN;
}
