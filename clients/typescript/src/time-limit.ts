import type { GiveUpSignal } from "./database.js";

/** The clock of one attempt, or of one declaration. When it runs out, all that waits for the database gives up. */
export class TimeLimit implements GiveUpSignal {
  aborted = false;
  reason: unknown;
  readonly #listeners = new Set<() => void>();
  readonly #expiry: Promise<never>;
  #reject: (error: unknown) => void = () => {};
  #controller: AbortController | undefined;
  #timer: NodeJS.Timeout | undefined;
  #isCleared = false;

  constructor() {
    this.#expiry = new Promise((_, reject) => {
      this.#reject = reject;
    });
    // Nobody may be waiting for it yet.
    this.#expiry.catch(() => {});
  }

  /** For handlers. It is made when one asks for it, since most never do. */
  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    if (this.aborted) this.#controller.abort(this.reason);
    return this.#controller.signal;
  }

  throwIfAborted(): void {
    if (this.aborted) throw this.reason;
  }

  addEventListener(_type: "abort", listener: () => void): void {
    this.#listeners.add(listener);
  }

  removeEventListener(_type: "abort", listener: () => void): void {
    this.#listeners.delete(listener);
  }

  /** Starts the clock again. `late` makes the error for the case that the time runs out. */
  restart(milliseconds: number, late: () => Error): void {
    this.throwIfEnded();
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.expire(late()), milliseconds);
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
    this.#reject(error);
    for (const listener of this.#listeners) listener();
    this.#controller?.abort(error);
  }

  /** Waits for `work`, but throws when the time is over. JavaScript cannot stop it. */
  race<T>(work: Promise<T>): Promise<T> {
    return Promise.race([this.#expiry, work]);
  }

  clear(): void {
    this.#isCleared = true;
    clearTimeout(this.#timer);
  }
}

/** For how many milliseconds a worker waits for a connection and its first statement, whatever `timeout` is. */
export const OPEN_LIMIT = 10_000;

export function notOpened(): Error {
  return new Error(`the pool or the server has not answered within ${OPEN_LIMIT / 1000} s`);
}
