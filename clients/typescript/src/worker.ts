import { AsyncResource } from "node:async_hooks";
import { once } from "node:events";
import type { ConnectionOptions } from "@nats-io/transport-node";
import { type AfterFailure, checkAfterFailure } from "./after-failure.js";
import type { Wrapper } from "./around.js";
import { ClaimLog } from "./claim-log.js";
import type { Database } from "./database.js";
import { describe } from "./errors.js";
import type { ActiveEvent, EventWithoutTransaction } from "./event.js";
import { type HandlerOptions, Handlers } from "./handlers.js";
import { checkLimit, checkStream, checkSwitch } from "./limits.js";
import { Log, type Logger } from "./log.js";
import { checkConsumer } from "./names.js";
import { connectionOptions } from "./nats.js";
import { checkOptionNames } from "./options.js";
import { joinPool } from "./pools.js";
import { Session } from "./session.js";
import { listenForSignals } from "./signals.js";
import { callerOf, recordMoreFrames } from "./stack-trace.js";
import { type Declared, Start } from "./start.js";
import { runTask } from "./task.js";
import { warnOnce } from "./warnings.js";

export interface WorkerOptions extends AfterFailure {
  /** The stream whose events it gets, such as that of another service. Default: the dispatcher's `nats.stream`. */
  stream?: string | undefined;
  /** How many handlers run at once in this process. Default: 8. */
  concurrency?: number | undefined;
  /** URLs, separated by commas, or the options of the NATS client. Default: `NATS_URL`, or else that of `waljet dev`. */
  nats?: string | ConnectionOptions | undefined;
  /** For how many milliseconds a failing event is tried. Default: 3 days, unless `attempts` is set. */
  retryFor?: number | undefined;
  /** After so many failed attempts, an event is a dead letter. With `retryFor`, the first that ends decides. */
  attempts?: number | undefined;
  /** Tenants take turns, so that the backlog of one does not delay the events of another. Default: false. */
  fair?: boolean | undefined;
  /** After how many milliseconds an attempt has failed. Default: 30,000, and 300,000 with `transaction: false`. */
  timeout?: number | undefined;
  /** For how many milliseconds the event loop may be blocked before the worker loses its events. Default: 6,000. */
  maxSilence?: number | undefined;
  /**
   * Whether a new consumer begins with the stream's first event, or with new ones. Default: `"first"`, but the
   * dispatcher pauses a consumer that joins older ones and would run old events.
   */
  start?: "first" | "new" | undefined;
  /** Also records each event's id, so that an event which the stream has twice takes effect once. Default: false. */
  inbox?: boolean | undefined;
  /** Default: `console`. */
  logger?: Logger | undefined;
  /**
   * The signals that stop the worker. Default: SIGTERM and SIGINT. A second one ends the process at once, except for
   * a SIGTERM under `waljet serve`.
   */
  signals?: readonly NodeJS.Signals[] | undefined;
}

const OF_BOTH = "start timeout retryFor attempts backoff onDead";
const OPTIONS = `stream concurrency nats fair maxSilence inbox logger signals ${OF_BOTH}`.split(" ");
const HANDLER_OPTIONS = `${OF_BOTH} schema bigints batch group transaction rate burst maxRunning per limit`.split(" ");

type Types = string | readonly string[];

/** Runs the handlers of a consumer. Any number of processes can do so: `waljet dispatch` shares the events. */
export class Worker<Tx> {
  /** @internal */
  readonly handlers = new Handlers();
  /** @internal */
  readonly database: Database<Tx>;
  /** @internal */
  wrapper: Wrapper<Tx> | undefined;
  readonly #name: string;
  readonly #options: WorkerOptions;
  readonly #afterFailure: AfterFailure;
  readonly #log: Log;
  #run: { stop: AbortController; ended: Promise<void> } | undefined;
  #session: Session | undefined;
  /** The first declaration of the present run. */
  #declared: Promise<Declared | undefined> | undefined;
  /** Each ends a call of `declare` that has no run. */
  readonly #declaring = new Set<AbortController>();
  #hasDeclared = false;

  /** @param name The consumer's name. Workers with the same name and database share its events. */
  constructor(name: string, database: Database<Tx>, options: WorkerOptions = {}) {
    checkConsumer(name);
    if (typeof database?.transaction !== "function" || "select" in database) {
      throw new TypeError('expected an adapter as the second argument, such as database(pool) of "waljet/pg"');
    }
    for (const option of ["concurrency", "retryFor", "attempts", "timeout", "maxSilence"] as const) {
      const value = options[option];
      if (value !== undefined && value !== null) checkLimit(option, value);
    }
    if (options.stream !== undefined && options.stream !== null) checkStream(options.stream);
    if (typeof (options.fair ?? false) !== "boolean") {
      throw new TypeError(`option fair is ${describe(options.fair)}, expected true or false`);
    }
    checkSwitch("inbox", options.inbox);
    if (options.start !== undefined && !["first", "new"].includes(options.start)) {
      throw new TypeError(`option start is ${describe(options.start)}, expected "first" or "new"`);
    }
    checkOptionNames("Worker", options, OPTIONS);
    this.#name = name;
    this.database = database;
    this.#options = options;
    this.#afterFailure = checkAfterFailure(options);
    this.#log = new Log(options.logger ?? console, name);
  }

  /** Adds a handler for a list of events, which are committed together. Those of one aggregate are in order. */
  on<Data = unknown, RateText extends string = string>(
    types: Types,
    handler: (events: ActiveEvent<Data>[], tx: Tx) => unknown,
    options: HandlerOptions<Data, RateText> & { batch: number; group?: undefined; transaction?: true },
  ): this;
  /** Adds a handler for calls to other services. It runs at least once for each event, without a transaction. */
  on<Data = unknown, RateText extends string = string>(
    types: Types,
    handler: (event: EventWithoutTransaction<Tx, Data>) => unknown,
    options: HandlerOptions<Data, RateText> & { batch?: undefined; group?: undefined; transaction: false },
  ): this;
  /**
   * Adds a handler. What it writes through `tx` takes effect once. If it throws, the event is tried again later.
   *
   * @param types Such as `order.created`. `*` stands for any characters.
   */
  on<Data = unknown, RateText extends string = string>(
    types: Types,
    handler: (event: ActiveEvent<Data>, tx: Tx) => unknown,
    options?: HandlerOptions<Data, RateText> & { batch?: undefined; transaction?: true },
  ): this;
  on(types: Types, handler: (input: never, tx: never) => unknown, options: HandlerOptions = {}): this {
    if (this.#run) throw new Error(`the worker of ${this.#name} is running: add all handlers before run()`);
    checkOptionNames("on", options, HANDLER_OPTIONS);
    // A call that times out may have had its effect, so a handler without a transaction gets longer.
    const defaultTimeout = (options.transaction ?? true) ? 30_000 : 300_000;
    const timeout = options.timeout ?? this.#options.timeout ?? defaultTimeout;
    const inherited = { timeout, ...checkAfterFailure(options, this.#afterFailure) };
    this.handlers.add([types].flat(), handler, { ...options, ...inherited, origin: callerOf(Worker.prototype.on) });
    if (this.#hasDeclared) {
      warnOnce(
        `the worker of ${this.#name} got its handler for ${types} after declare(), so it may skip such events until ` +
          "it runs: add all handlers first",
      );
    }
    return this;
  }

  /**
   * Sets the function that wraps each call of a handler, for logs, error reports or a tenant's context. It runs inside
   * the transaction, and has to await `call()` once. If the handler fails, the attempt has failed, whatever it does.
   */
  around(wrapper: Wrapper<Tx>): this {
    if (typeof wrapper !== "function") throw new TypeError("expected a function such as (event, call) => call()");
    if (this.#run) throw new Error(`the worker of ${this.#name} is running: call around() before run()`);
    if (this.wrapper) throw new Error(`the worker of ${this.#name} has a wrapper already: call one from the other`);
    this.wrapper = wrapper;
    return this;
  }

  /**
   * Resolves when the worker's types are declared. Unless its handler has `start: "first"`, a new type of an existing
   * consumer counts from then on.
   *
   * It starts no handler and needs no NATS. It waits while the database is down. It throws for a wrong setup, as `run`
   * does, and if `stop()` comes first.
   */
  async declare(): Promise<void> {
    this.#requireHandler();
    this.#hasDeclared = true;
    if (!(await (this.#declared ?? this.#declareAlone()))) {
      throw new Error(`the worker of ${this.#name} was stopped before its types were declared`);
    }
  }

  /**
   * Declares the consumer, and handles its events until a signal or `stop()`. It waits for servers that are down.
   * It throws if the setup is wrong: a login, a privilege, or a database without `waljet init --consumer`.
   */
  async run(): Promise<void> {
    if (this.#run) throw new Error(`the worker of ${this.#name} is running already`);
    this.#requireHandler();
    recordMoreFrames();
    const stop = new AbortController();
    const { signals = ["SIGTERM", "SIGINT"] } = this.#options;
    const afterStop = listenForSignals(signals, stop);
    const ended = this.#work(stop.signal).finally(async () => {
      stop.abort();
      await this.database.closeIdle?.().catch(() => {});
      this.#run = this.#session = this.#declared = undefined;
      afterStop();
    });
    this.#run = { stop, ended };
    return ended;
  }

  /** Takes no more events, and resolves when the running handlers have finished. */
  async stop(): Promise<void> {
    for (const declaring of this.#declaring) declaring.abort();
    this.#run?.stop.abort();
    // The caller of run() gets the error.
    await this.#run?.ended.catch(() => {});
  }

  /**
   * For a liveness probe: whether `run()` is at work. It is false while handlers that have timed out take all places.
   * An outage does not count, since a restart would not end it.
   */
  alive(): boolean {
    return this.#run !== undefined && !this.#session?.isStuck;
  }

  #requireHandler(): void {
    if (this.handlers.list().length === 0) throw new Error(`the worker of ${this.#name} has no handler: call on()`);
  }

  async #declareAlone(): Promise<Declared | undefined> {
    const stop = new AbortController();
    this.#declaring.add(stop);
    try {
      return await this.#newStart(stop.signal).reachDatabase();
    } finally {
      this.#declaring.delete(stop);
      if (!this.#run) await this.database.closeIdle?.().catch(() => {});
    }
  }

  #newStart(stop: AbortSignal): Start<Tx> {
    const { start, attempts, stream } = this.#options;
    const firstTypes = this.handlers.list().flatMap(({ startsAtFirst, types }) => (startsAtFirst ? types : []));
    const declaration = { name: this.#name, types: this.handlers.types(), firstTypes, start, attempts, stream };
    return new Start(this.database, declaration, this.#log, stop);
  }

  async #work(stop: AbortSignal): Promise<void> {
    const { concurrency = 8, attempts, retryFor, fair, inbox, maxSilence } = this.#options;
    const { nats: servers, stream } = this.#options;
    const { database, wrapper, handlers } = this;
    const [name, log, stopped] = [this.#name, this.#log, once(stop, "abort")];
    const natsOptions = { name: `waljet worker ${name}`, ...connectionOptions(servers, log) };
    const context = new AsyncResource("waljet.worker");

    const start = this.#newStart(stop);
    this.#declared = start.reachDatabase();
    const declared = await this.#declared;
    if (declared && !declared.usesGuard) {
      log.warn("cannot keep a handler from committing tx: the adapter should pass beforeCommit to work()");
    }
    // Only now, since the adapter for Prisma finds its pool with the first transaction.
    const warning = joinPool({ name, concurrency, database }, stop);
    if (warning) log.warn(warning);
    const nats = await start.reachNats(natsOptions);
    if (!declared || !nats) return;

    log.info(`started, with up to ${concurrency} at once of ${handlers.types().join(", ")}`);
    const { subject, usesGuard } = declared;
    const consumer = {
      name,
      database,
      wrapper,
      isStopping: () => stop.aborted || this.#session?.isStopping !== false,
      inbox: inbox ? name : undefined,
      usesGuard,
      log,
      claims: new ClaimLog(log),
    };
    this.#session = new Session({
      nats,
      inboxPrefix: natsOptions.inboxPrefix,
      subject,
      stream,
      concurrency,
      // Plain JavaScript can pass null, which must not be sent.
      terms: {
        fair,
        maxSilence: maxSilence ?? undefined,
        retryFor: retryFor ?? undefined,
        attempts: attempts ?? undefined,
      },
      handlers: handlers.list(),
      log,
      poolUsage: () => this.database.poolUsage?.(),
      declare: (patience) => start.declare(patience),
      // The end of one task starts the next, which must not inherit the values of its AsyncLocalStorage.
      run: (handler, task) => context.runInAsyncScope(() => runTask(consumer, handler, task)),
    });
    await this.#session.run(stopped).finally(() => nats.close());
    log.info("stopped");
  }
}
