import type { Event, EventWithoutTransaction } from "./event.js";
import { checkLimit } from "./limits.js";

export interface HandlerOptions {
  /** After how many milliseconds an attempt has failed. Default: the worker's `timeout`. */
  timeout?: number | undefined;
  /** With `false`, no transaction is open while the handler runs. It then runs at least once for each event. */
  transaction?: boolean | undefined;
  /** The handler gets a list of up to so many events, for one transaction. At most 1,000. */
  batch?: number | undefined;
}

export interface Handler {
  types: string[];
  timeout: number;
  transaction: boolean;
  batch: number | undefined;
  /** The overloads of `Worker.on` have checked its parameters against the options. */
  run(input: unknown, tx?: unknown): unknown;
}

/** The handlers of a worker. An event goes to the one with exactly its type, or else to the first that matches. */
export class Handlers {
  readonly #exact: Handler[] = [];
  readonly #patterns: Handler[] = [];

  add(types: readonly string[], run: Handler["run"], options: HandlerOptions & { timeout: number }): void {
    const { timeout, transaction = true, batch } = options;
    if (types.length === 0 || types.some((type) => typeof type !== "string" || type === "")) {
      throw new TypeError(`the types are ${JSON.stringify(types)}, expected one such as "order.created" or "order.*"`);
    }
    if (typeof run !== "function") throw new TypeError(`the handler of ${types} is no function: options come last`);
    if (batch !== undefined && !transaction) throw new TypeError(`a batch of ${types} needs a transaction`);
    const taken = types.find((type) => this.types().includes(type));
    if (taken) throw new Error(`type ${taken} has a handler already: another consumer can have a second one`);

    const handler = {
      run,
      transaction,
      timeout: checkLimit("timeout", timeout),
      batch: batch === undefined ? undefined : checkLimit("batch", batch),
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

/** Opens the transaction of some events, and gives `work` those that have not taken effect yet, if there are any. */
export type Transact<Tx> = (work: (tx: Tx, events: Event[]) => unknown) => Promise<void>;

export interface Call<Tx> {
  events: Event[];
  transact: Transact<Tx>;
  /** A function, because most handlers need no signal. */
  signal(): AbortSignal;
}

/** Calls a handler as its options say. When that returns, the transaction of the events has committed. */
export async function callHandler<Tx>({ run, batch, transaction }: Handler, call: Call<Tx>): Promise<void> {
  if (transaction) return call.transact((tx, events) => run(batch ? events : events[0], tx));

  let own: Promise<void> | undefined;
  const event: EventWithoutTransaction<Tx> = {
    ...(call.events[0] as Event),
    signal: call.signal(),
    transaction(work) {
      if (own) return Promise.reject(new Error("event.transaction was called twice, but an event has only one"));
      own = call.transact((tx) => work(tx));
      // If the handler forgets to await it, a failure must not end the process.
      own.catch(() => {});
      return own;
    },
  };
  await run(event);
  // If the handler has caught the failure of its transaction, its answer is not stored. So that is a failed attempt.
  await (own ?? call.transact(() => {}));
}
