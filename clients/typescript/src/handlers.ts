import type { AfterFailure } from "./after-failure.js";
import { describe } from "./errors.js";
import { checkLimit, checkLimitName, checkSwitch } from "./limits.js";
import { checkPatterns } from "./names.js";
import { checkRate, type Rate } from "./rate.js";
import { checkSchema, type Schema } from "./schema.js";

export interface HandlerOptions<Data = unknown, RateText extends string = string> extends AfterFailure {
  /**
   * With `"first"`, a type that is new to the consumer also gets its kept earlier events. So it does not matter whether
   * a release starts its publishers or its workers first.
   */
  start?: "first" | undefined;
  /** After how many milliseconds an attempt has failed. Default: the worker's `timeout`. */
  timeout?: number | undefined;
  /** With `false`, no transaction is open while the handler runs. It then runs at least once for each event. */
  transaction?: boolean | undefined;
  /** The handler gets a list of up to so many events, for one transaction. At most 1,000. */
  batch?: number | undefined;
  /**
   * The handler still gets one event, but up to so many ready events share a transaction. That is much faster for a
   * short handler. If one fails, those before it are rolled back, and their handlers run again. At most 1,000.
   */
  group?: number | undefined;
  /** A schema of zod, valibot or the like. `event.data` is its output. A payload that does not fit is a dead letter. */
  schema?: Schema<Data> | undefined;
  /** An integer of the payload beyond 2^53 - 1 is a bigint in `event.data`. With false, it is a rounded number. */
  bigints?: boolean | undefined;
  /** The handler starts at most so often, in all workers together, such as `"10/s"`, `"600/min"` or `"500/d"`. */
  rate?: Rate<RateText> | undefined;
  /** At most so many calls of the handler run at once, in all workers together. */
  maxRunning?: number | undefined;
  /** Both limits, the pause of a `RetryLater` and an outage count for each tenant separately. */
  per?: "tenant" | undefined;
  /** So many calls may start at once after a quiet time. On average, `rate` still holds. */
  burst?: number | undefined;
  /** A name. The consumer's handlers with the same one share their limits and pauses, and take turns. */
  limit?: string | undefined;
  /** As for the worker. With this or `attempts`, neither setting of the worker counts for the handler. */
  retryFor?: number | undefined;
  /** As for the worker. */
  attempts?: number | undefined;
}

/** An entry of the request. One call of `on` makes two if it has both exact types and patterns. */
export interface Handler extends AfterFailure {
  types: string[];
  /** Set if the call of `on` has several types. By it, the dispatcher knows that its entries share their limits. */
  name: string | undefined;
  startsAtFirst: boolean;
  timeout: number;
  transaction: boolean;
  batch: number | undefined;
  group: number | undefined;
  schema: Schema | undefined;
  bigints: boolean;
  rate: string | undefined;
  maxRunning: number | undefined;
  per: "tenant" | undefined;
  burst: number | undefined;
  limit: string | undefined;
  retryFor: number | undefined;
  attempts: number | undefined;
  /** The frame that has called `Worker.on`. */
  origin: string;
  /** The overloads of `Worker.on` have checked its parameters against the options. */
  run(input: unknown, tx?: unknown): unknown;
}

/** The handlers of a worker. An event goes to the one with exactly its type, or else to the first that matches. */
export class Handlers {
  readonly #exact: Handler[] = [];
  readonly #patterns: Handler[] = [];

  add(
    types: readonly string[],
    run: Handler["run"],
    options: HandlerOptions & { timeout: number; origin: string },
  ): void {
    const { timeout, transaction = true, batch, schema, rate = null, maxRunning = null, per = null } = options;
    const { group = null, burst = null, limit = null, retryFor = null, attempts = null } = options;
    checkPatterns(types);
    checkStart(options.start);
    checkSwitch("transaction", transaction);
    checkSwitch("bigints", options.bigints);
    if (typeof run !== "function") throw new TypeError(`the handler of ${types} is no function: options come last`);
    if (batch !== undefined && !transaction) throw new TypeError(`a batch of ${types} needs a transaction`);
    if (per !== null && per !== "tenant") throw new TypeError(`option per is ${describe(per)}, expected "tenant"`);
    if (burst !== null && rate === null) throw new TypeError(`${types} has burst, expected rate beside it`);
    const [rival] = Object.entries({ "transaction: false": !transaction, batch, rate, maxRunning }).filter(
      ([, set]) => set,
    );
    if (group !== null && rival)
      throw new TypeError(`${types} has both group and ${rival[0]}, expected only one of them`);
    const taken = types.find((type) => this.types().includes(type));
    if (taken) throw new Error(`type ${taken} has a handler already: another consumer can have a second one`);

    const handler = {
      name: types.length > 1 ? types.toSorted().join(", ") : undefined,
      run,
      origin: options.origin,
      startsAtFirst: options.start === "first",
      transaction,
      timeout: checkLimit("timeout", timeout),
      batch: batch === undefined ? undefined : checkLimit("batch", batch),
      group: group === null ? undefined : checkLimit("group", group),
      schema: schema === undefined ? undefined : checkSchema(schema),
      bigints: options.bigints ?? true,
      rate: rate === null ? undefined : checkRate(rate),
      maxRunning: maxRunning === null ? undefined : checkLimit("maxRunning", maxRunning),
      per: per ?? undefined,
      burst: burst === null ? undefined : checkLimit("burst", burst),
      limit: limit === null ? undefined : checkLimitName(limit),
      retryFor: retryFor === null ? undefined : checkLimit("retryFor", retryFor),
      attempts: attempts === null ? undefined : checkLimit("attempts", attempts),
      backoff: options.backoff,
      onDead: options.onDead,
    };
    this.#exact.push({ ...handler, types: types.filter((type) => !type.includes("*")) });
    this.#patterns.push({ ...handler, types: types.filter((type) => type.includes("*")) });
  }

  /** Returns them in the order in which they are tried. */
  list(): Handler[] {
    return [...this.#exact, ...this.#patterns].filter((handler) => handler.types.length > 0);
  }

  types(): string[] {
    return this.list().flatMap((handler) => handler.types);
  }
}

function checkStart(start: unknown): void {
  if (start === undefined || start === null || start === "first") return;
  throw new TypeError(`option start is ${describe(start)}, expected "first"; only a Worker can have "new"`);
}
