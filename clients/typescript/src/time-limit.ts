import { ConnectionLost, NotClaimed, TimedOut } from "./errors.js";

/** What it means if a phase of a task takes too long. Only the handler's time counts against the event. */
const LATE = {
  claim: (limit: number) => new NotClaimed(new Error(`the pool or the server has not answered within ${limit} ms`)),
  handler: (limit: number) => new TimedOut(`the handler has not returned within its timeout of ${limit} ms`),
  commit: (limit: number) => new ConnectionLost(new Error(`COMMIT has got no answer within ${limit} ms`)),
};

type Phase = keyof typeof LATE;

/** The clock of one task. It starts again with each phase. */
export class TimeLimit {
  readonly #timer: NodeJS.Timeout;
  readonly #expiry: Promise<never>;
  #phase: Phase = "handler";
  #error: Error | undefined;
  #isCleared = false;
  #controller: AbortController | undefined;

  constructor(milliseconds: number) {
    let expire: (error: Error) => void;
    this.#expiry = new Promise((_, reject) => {
      expire = reject;
    });
    // Nobody may be waiting for it yet.
    this.#expiry.catch(() => {});
    this.#timer = setTimeout(() => {
      this.#error = LATE[this.#phase](milliseconds);
      expire(this.#error);
      this.#controller?.abort(this.#error);
    }, milliseconds);
  }

  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    return this.#controller.signal;
  }

  /** Throws if the task has its answer already, so that it does not take effect afterwards. */
  enter(phase: Phase): void {
    if (this.#error || this.#isCleared) throw this.#error ?? new Error("the handler of this event has ended");
    this.#phase = phase;
    this.#timer.refresh();
  }

  /** Waits for `work`, but throws when the time is over. JavaScript cannot stop it. */
  async race(work: unknown): Promise<void> {
    await Promise.race([work, this.#expiry]);
  }

  clear(): void {
    this.#isCleared = true;
    clearTimeout(this.#timer);
  }
}
