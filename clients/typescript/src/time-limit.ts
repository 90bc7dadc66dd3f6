/** The clock of one attempt, or of one declaration. When it runs out, all that waits for the database gives up. */
export class TimeLimit {
  readonly #controller = new AbortController();
  readonly #expiry: Promise<never>;
  #reject: (error: unknown) => void = () => {};
  #timer: NodeJS.Timeout | undefined;
  #isCleared = false;

  constructor() {
    this.#expiry = new Promise((_, reject) => {
      this.#reject = reject;
    });
    // Nobody may be waiting for it yet.
    this.#expiry.catch(() => {});
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  /** Starts the clock again. `late` makes the error for the case that the time runs out. */
  restart(milliseconds: number, late: () => Error): void {
    this.throwIfEnded();
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.expire(late()), milliseconds);
  }

  /** Throws if the task has its answer already, so that nothing takes effect afterwards. */
  throwIfEnded(): void {
    this.signal.throwIfAborted();
    if (this.#isCleared) throw new Error("the handler of this event has ended");
  }

  expire(error: unknown): void {
    this.#reject(error);
    this.#controller.abort(error);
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
