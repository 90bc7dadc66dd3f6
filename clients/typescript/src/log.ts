/** What a worker needs of a logger. `console`, pino and winston have it. */
export interface Logger {
  info(message: string): void;
  warn(message: string): void;
  /** Without it, errors go to `warn`. */
  error?(message: string): void;
}

/** For how long a warning about an outage is not repeated, in milliseconds. */
const REPEAT_AFTER = 30_000;

/** Puts the consumer's name before each line. It never throws, whatever the logger does. */
export class Log {
  readonly #logger: Logger;
  readonly #prefix: string;
  readonly #lastWarned = new Map<string, number>();

  constructor(logger: Logger, consumer: string) {
    this.#logger = logger;
    this.#prefix = `waljet: ${consumer}: `;
  }

  info(message: string): void {
    this.#write("info", message);
  }

  warn(message: string): void {
    this.#write("warn", message);
  }

  error(message: string): void {
    this.#write("error", message);
  }

  /** Warns of a state that is noticed again and again while it lasts. */
  warnRarely(problem: string, detail?: string): void {
    const now = performance.now();
    if (now - (this.#lastWarned.get(problem) ?? -REPEAT_AFTER) < REPEAT_AFTER) return;
    this.#lastWarned.set(problem, now);
    this.warn(detail === undefined ? problem : `${problem}: ${detail}`);
  }

  #write(level: keyof Logger, message: string): void {
    const line = this.#prefix + message;
    const write = async () => (this.#logger[level] ?? this.#logger.warn).call(this.#logger, line);
    // The logger may throw, or return a promise that fails.
    write().catch(() => process.emitWarning(`the logger has failed to write: ${line}`));
  }
}
