import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import type { ConnectionOptions } from "@nats-io/transport-node";
import type { Database } from "./database.js";
import { reason, sqlstate } from "./errors.js";
import type { Event, EventWithoutTransaction } from "./event.js";
import { type HandlerOptions, Handlers } from "./handlers.js";
import { checkLimit } from "./limits.js";
import { Log, type Logger } from "./log.js";
import { connectionOptions, connectNats, isLoginRefused } from "./nats.js";
import { declareStatement } from "./protocol.js";
import { Session } from "./session.js";
import { runTask } from "./task.js";

export interface WorkerOptions {
  /** How many handlers run at once in this process. Default: 8. */
  concurrency?: number | undefined;
  /** URLs, separated by commas, or the options of the NATS client. Default: `NATS_URL`, or else this machine. */
  nats?: string | ConnectionOptions | undefined;
  /** After so many failed attempts, an event is a dead letter. Default: 15. */
  attempts?: number | undefined;
  /** After how many milliseconds an attempt has failed. Default: 30,000. */
  timeout?: number | undefined;
  /** Whether a new consumer begins with the stream's first event, or with new ones. Default: `"first"`. */
  start?: "first" | "new" | undefined;
  /** Also records each event's id, so that an event which the stream has twice takes effect once. Default: false. */
  inbox?: boolean | undefined;
  /** Default: `console`. */
  logger?: Logger | undefined;
  /** The signals that stop the worker. Default: SIGTERM and SIGINT. A second one ends the process at once. */
  signals?: readonly NodeJS.Signals[] | undefined;
}

type Types = string | readonly string[];

/** The pause between two tries to reach a server at the start, in milliseconds. */
const START_PAUSE = 1000;
const DECLARE_TIMEOUT = 30_000;

/** Runs the handlers of a consumer. Any number of processes can do so: `waljet dispatch` shares the events. */
export class Worker<Tx> {
  /** @internal */
  readonly handlers = new Handlers();
  /** @internal */
  readonly database: Database<Tx>;
  readonly #name: string;
  readonly #options: WorkerOptions;
  readonly #log: Log;
  #run: { stop: AbortController; ended: Promise<void> } | undefined;

  /** @param name The consumer's name. Workers with the same name and database share its events. */
  constructor(name: string, database: Database<Tx>, options: WorkerOptions = {}) {
    if (typeof name !== "string" || name === "") throw new TypeError('expected a name such as "billing" first');
    if (typeof database?.transaction !== "function" || "select" in database) {
      throw new TypeError('expected an adapter as the second argument, such as database(pool) of "waljet/pg"');
    }
    for (const option of ["concurrency", "attempts", "timeout"] as const) checkLimit(option, options[option] ?? 1);
    this.#name = name;
    this.database = database;
    this.#options = options;
    this.#log = new Log(options.logger ?? console, name);
  }

  /** Adds a handler for a list of events, which are committed together. Those of one aggregate are in order. */
  on<Data = unknown>(
    types: Types,
    handler: (events: Event<Data>[], tx: Tx) => unknown,
    options: HandlerOptions & { batch: number; transaction?: true },
  ): this;
  /** Adds a handler for calls to other services. It runs at least once for each event, without a transaction. */
  on<Data = unknown>(
    types: Types,
    handler: (event: EventWithoutTransaction<Tx, Data>) => unknown,
    options: HandlerOptions & { batch?: undefined; transaction: false },
  ): this;
  /**
   * Adds a handler. What it writes through `tx` takes effect once. If it throws, the event is tried again later.
   *
   * @param types Such as `order.created`. `*` stands for any characters.
   */
  on<Data = unknown>(
    types: Types,
    handler: (event: Event<Data>, tx: Tx) => unknown,
    options?: HandlerOptions & { batch?: undefined; transaction?: true },
  ): this;
  on(types: Types, handler: (input: never, tx: never) => unknown, options: HandlerOptions = {}): this {
    if (this.#run) throw new Error(`the worker of ${this.#name} is running: add all handlers before run()`);
    const timeout = options.timeout ?? this.#options.timeout ?? 30_000;
    this.handlers.add([types].flat(), handler, { ...options, timeout });
    return this;
  }

  /**
   * Declares the consumer, and handles its events until a signal or `stop()`. It waits for servers that are down.
   * It throws if the setup is wrong: a login, a privilege, or a database without `waljet init --consumer`.
   */
  async run(): Promise<void> {
    if (this.#run) throw new Error(`the worker of ${this.#name} is running already`);
    if (this.handlers.list().length === 0) throw new Error(`the worker of ${this.#name} has no handler: call on()`);
    const stop = new AbortController();
    const { signals = ["SIGTERM", "SIGINT"] } = this.#options;
    const onSignal = () => stop.abort();
    for (const signal of signals) process.on(signal, onSignal);
    stop.signal.addEventListener("abort", () => {
      for (const signal of signals) process.off(signal, onSignal);
    });
    const ended = this.#work(stop.signal).finally(async () => {
      stop.abort();
      await this.database.closeIdle?.().catch(() => {});
      this.#run = undefined;
    });
    this.#run = { stop, ended };
    return ended;
  }

  /** Takes no more events, and resolves when the running handlers have finished. */
  async stop(): Promise<void> {
    this.#run?.stop.abort();
    // The caller of run() gets the error.
    await this.#run?.ended.catch(() => {});
  }

  /** For a liveness probe: whether `run()` is at work. An outage does not count, since a restart would not end it. */
  alive(): boolean {
    return this.#run !== undefined;
  }

  async #work(stop: AbortSignal): Promise<void> {
    const { concurrency = 8, inbox = false, nats: servers = process.env.NATS_URL || "127.0.0.1" } = this.#options;
    const [name, log, stopped] = [this.#name, this.#log, once(stop, "abort")];
    const natsOptions = { name: `waljet worker ${name}`, ...connectionOptions(servers) };

    const declare = () => Promise.race([this.#declare(), stopped.then(() => "")]);
    const subject = await this.#retry("declare the consumer", declare, setupHint, stop);
    const loginHint = (error: unknown) => (isLoginRefused(error) ? "check the login of NATS_URL" : undefined);
    const nats = await this.#retry("connect to NATS", () => connectNats(natsOptions, log), loginHint, stop);
    if (!subject || !nats) return;

    log.info(`started, with up to ${concurrency} at once of ${this.handlers.types().join(", ")}`);
    const consumer = { name, database: this.database, inbox, log };
    const session = new Session({
      nats,
      inboxPrefix: natsOptions.inboxPrefix,
      subject,
      concurrency,
      handlers: this.handlers.list(),
      log,
      declare: () => this.#declare(),
      run: (handler, task) => runTask(consumer, handler, task),
    });
    await session.run(stopped).finally(() => nats.close());
    log.info("stopped");
  }

  #declare(): Promise<string> {
    const { start = "first", attempts } = this.#options;
    const first = declareStatement({ name: this.#name, types: this.handlers.types(), start, attempts });
    return this.database.transaction({ first, timeout: DECLARE_TIMEOUT }, async (_, [row]) => String(row?.subject));
  }

  /** Tries until `action` succeeds or the worker stops. An error that has a hint needs a person, and is thrown. */
  async #retry<T>(
    what: string,
    action: () => Promise<T>,
    hintFor: (error: unknown) => string | undefined,
    stop: AbortSignal,
  ): Promise<T | undefined> {
    while (!stop.aborted) {
      try {
        return await action();
      } catch (error) {
        const hint = hintFor(error);
        if (hint) throw new Error(`${this.#name}: could not ${what}: ${reason(error)}; ${hint}`, { cause: error });
        this.#log.warnRarely(`could not ${what}, and tries again`, reason(error));
        await sleep(START_PAUSE, undefined, { signal: stop }).catch(() => {});
      }
    }
    return undefined;
  }
}

/** Returns what to do about an error of the declaration, unless waiting may help. */
function setupHint(error: unknown): string | undefined {
  const code = sqlstate(error);
  if (code === "3F000" || code === "42883") return "run `waljet init --consumer` for this database";
  if (code === "42501") return "run `waljet init --consumer --grant-to ROLE` with the worker's role";
  if (code === "22023") return "correct the worker's name, types or options";
  if (code === "3D000" || code?.startsWith("28")) return "check the URL of the database";
  return undefined;
}
