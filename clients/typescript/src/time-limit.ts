import type { GiveUpSignal } from "./database.js";

/** The clock of one attempt, or of one declaration. When it runs out, all that waits for the database gives up. */
export class TimeLimit implements GiveUpSignal {
  aborted = false;
  reason: unknown;
  #listeners: (() => void)[] = [];
  /** Each rejects the result of one call of `race`. */
  readonly #races: ((error: unknown) => void)[] = [];
  #controller: AbortController | undefined;
  #timer: NodeJS.Timeout | undefined;
  /** When the timer fires, and when the time is over, on the clock of `performance`. */
  #alarm = Number.POSITIVE_INFINITY;
  #deadline = Number.POSITIVE_INFINITY;
  #late: (() => Error | undefined) | undefined;
  #isCleared = false;

  /** For handlers. It is made when one asks for it, since most never do. */
  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    if (this.aborted) this.#controller.abort(this.reason);
    return this.#controller.signal;
  }

  /** Whether a handler has asked for `signal`. */
  get hasSignal(): boolean {
    return this.#controller !== undefined;
  }

  throwIfAborted(): void {
    if (this.aborted) throw this.reason;
  }

  addEventListener(_type: "abort", listener: () => void): void {
    this.#listeners.push(listener);
  }

  removeEventListener(_type: "abort", listener: () => void): void {
    this.#listeners = this.#listeners.filter((other) => other !== listener);
  }

  /** Starts the clock again. When the time runs out, `late` returns the error, or else restarts the clock. */
  restart(milliseconds: number, late: () => Error | undefined): void {
    this.throwIfEnded();
    this.#late = late;
    this.#deadline = performance.now() + milliseconds;
    // A timer that comes too early stays, since most attempts end long before it, and a new one costs time.
    if (this.#deadline < this.#alarm) this.#setTimer(milliseconds);
  }

  #setTimer(milliseconds: number): void {
    clearTimeout(this.#timer);
    this.#alarm = this.#deadline;
    this.#timer = setTimeout(() => {
      if (this.#deadline > this.#alarm)
        return this.#setTimer(Math.max(Math.ceil(this.#deadline - performance.now()), 1));
      this.#alarm = Number.POSITIVE_INFINITY;
      const error = this.#late?.();
      if (error) this.expire(error);
    }, milliseconds);
  }

  /** Throws if the task has its answer already, so that nothing takes effect afterwards. */
  throwIfEnded(): void {
    this.throwIfAborted();
    if (this.#isCleared) throw new Error("the handler of this event has ended");
  }

  expire(error: unknown): void {
    if (this.aborted) return;
    this.aborted = true;
    this.reason = error;
    for (const reject of this.#races) reject(error);
    for (const listener of this.#listeners) listener();
    this.#controller?.abort(error);
  }

  /** Waits for `work`, but throws when the time is over. JavaScript cannot stop it. */
  race<T>(work: Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      if (this.aborted) reject(this.reason);
      this.#races.push(reject);
      work.then(resolve, reject);
    });
  }

  clear(): void {
    this.#isCleared = true;
    clearTimeout(this.#timer);
  }
}

/** For how many milliseconds a worker waits for a connection and its first statement, whatever `timeout` is. */
export const OPEN_LIMIT = 10_000;

/** After the timeout of a handler without a transaction, its event waits for at most so long until the call ends. */
export const OVERTIME = 15 * 60_000;

/** Waits until the promise settles in either way, or the time is over. */
export function atMost(milliseconds: number, promise: Promise<unknown>): Promise<void> {
  return new Promise((resolve) => {
    const timer = setTimeout(resolve, milliseconds);
    void Promise.allSettled([promise]).then(() => resolve(clearTimeout(timer)));
  });
}

export function notOpened(limit = OPEN_LIMIT): Error {
  return new Error(`the pool or the server has not answered within ${limit / 1000} s`);
}
