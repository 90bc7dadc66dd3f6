/** What a worker needs of a logger. `console`, pino and winston have it. */
export interface Logger {
  info(message: string): void;
  warn(message: string): void;
}

/** For how long a warning about an outage is not repeated, in milliseconds. */
const REPEAT_AFTER = 30_000;

/** Puts the consumer's name before each line. */
export class Log {
  readonly #logger: Logger;
  readonly #prefix: string;
  readonly #lastWarned = new Map<string, number>();

  constructor(logger: Logger, consumer: string) {
    this.#logger = logger;
    this.#prefix = `waljet: ${consumer}: `;
  }

  info(message: string): void {
    this.#logger.info(this.#prefix + message);
  }

  warn(message: string): void {
    this.#logger.warn(this.#prefix + message);
  }

  /** Warns of a state that is noticed again and again while it lasts. */
  warnRarely(problem: string, detail: string): void {
    const now = performance.now();
    if (now - (this.#lastWarned.get(problem) ?? -REPEAT_AFTER) < REPEAT_AFTER) return;
    this.#lastWarned.set(problem, now);
    this.warn(`${problem}: ${detail}`);
  }
}
