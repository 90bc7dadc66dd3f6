/** The calls of a handler for one task, with their transactions and time limits. `waljet/testing` uses it, too. */

import { AsyncResource } from "node:async_hooks";
import { callWrapped, type Wrapper } from "./around.js";
import type { Database, PoolUsage, TransactionPlan, Work } from "./database.js";
import { explainAborted } from "./driver.js";
import { ConnectionLost, findCause, isPoolTimeout, NotClaimed, SQLSTATE, sqlstate, TimedOut } from "./errors.js";
import { type ActiveEvent, activate, type Event, type EventWithoutTransaction, withRoundedIntegers } from "./event.js";
import { Guard } from "./guard.js";
import type { Handler } from "./handlers.js";
import { allowSlowReading } from "./keepalives.js";
import type { Claim } from "./protocol.js";
import { checkPayloads } from "./schema.js";
import { query, type Row, senderOf } from "./sql.js";
import { atMost, notOpened, OPEN_LIMIT, OVERTIME, TimeLimit } from "./time-limit.js";

/** What all attempts of a worker share. */
export interface Surroundings<Tx> {
  database: Database<Tx>;
  wrapper: Wrapper<Tx> | undefined;
  /** Returns whether the worker of these events shuts down, or has lost their ticket. */
  isStopping(events: readonly Event[]): boolean;
  connections?: TransactionPlan["connections"];
  /** Is told that a claim has succeeded. */
  onClaimed?(): void;
  /** Is told that a handler without a transaction has timed out, and that its event waits for the call. */
  onOvertime?(): void;
  /** Runs `work` in the span of these events. */
  traced: (events: readonly Event[], work: () => Promise<void>) => Promise<void>;
}

/** Unlike SET TRANSACTION, it has a row, which some libraries expect. */
const READ_ONLY = "SELECT set_config('transaction_read_only', 'on', true)";

/** Makes an adapter roll a trial back. */
const END_OF_TRIAL = new Error("waljet has only tried the claim");

export class Attempt<Tx> {
  readonly #surroundings: Surroundings<Tx>;
  readonly #handler: Handler;
  readonly #events: readonly Event[];
  readonly #claim: Claim;
  readonly #limit = new TimeLimit();
  #isCommitted = false;
  #unfinished: Promise<unknown> | undefined;
  #current: Event | undefined;
  #openTransactions = 0;
  /** Set when a handler without a transaction has timed out. `end` is on the clock of `performance`. */
  #overtime: { error: TimedOut; end: number } | undefined;

  constructor(surroundings: Surroundings<Tx>, handler: Handler, events: readonly Event[], claim: Claim) {
    this.#surroundings = surroundings;
    this.#handler = handler;
    this.#events = events;
    this.#claim = claim;
  }

  /** Whether the events are done. A handler without a transaction can still throw after that. */
  get isCommitted(): boolean {
    return this.#isCommitted;
  }

  /** The handler, if it is still running. */
  get unfinished(): Promise<unknown> | undefined {
    return this.#unfinished;
  }

  /** In a group, the event whose handler is running or has failed. */
  get current(): Event | undefined {
    return this.#current;
  }

  get signal(): AbortSignal {
    this.#noticeTimeout();
    return this.#limit.signal;
  }

  get isStopping(): boolean {
    this.#noticeTimeout();
    return this.#limit.aborted || this.#surroundings.isStopping(this.#events);
  }

  get #isGroup(): boolean {
    return this.#handler.group !== undefined && this.#events.length > 1;
  }

  /** Returns when the events are committed. It throws at the time limit, even if the handler or the database hangs. */
  async run(): Promise<void> {
    try {
      if (this.#isGroup) await this.#commit((tx, events) => this.#callForEach(events, tx));
      else await this.#surroundings.traced(this.#events, () => this.#runWithOneCall());
    } finally {
      this.#limit.clear();
    }
  }

  #runWithOneCall(): Promise<void> {
    if (!this.#handler.transaction) return this.#runWithoutTransaction();
    return this.#commit((tx, events) => {
      const active = events.map((event) => activate(event, this));
      return this.#call(this.#handler.batch ? active : (active[0] as ActiveEvent), tx);
    });
  }

  /** Each event of a group has its own time, span and guard. So a mistake belongs to the event that has made it. */
  async #callForEach(events: readonly Event[], shared: Tx): Promise<void> {
    const { database, traced } = this.#surroundings;
    for (const event of events) {
      this.#startHandlerClock();
      this.#current = event;
      const guard = new Guard();
      const call = () => this.#call(activate(event, this), database.guarded?.(shared, guard) ?? shared);
      await traced([event], () => this.#limit.race(guard.watch(call)));
    }
    this.#current = undefined;
  }

  async #runWithoutTransaction(): Promise<void> {
    if (!(await this.#tryClaim())) return await this.#commit(async () => {});
    let own: Promise<void> | undefined;
    const event: Omit<EventWithoutTransaction<Tx>, "signal"> = {
      isLastAttempt: false,
      ...(this.#events[0] as Event),
      read: (work) => this.#transact(READ_ONLY, async (tx) => work(tx)),
      transaction: (work) => {
        if (own) return Promise.reject(new Error(SECOND_TRANSACTION));
        own = this.#commit(async (tx) => work(tx)).finally(() => this.#startHandlerClock());
        // If the handler forgets to await it, a failure must not end the process.
        own.catch(() => {});
        return own;
      },
    };
    Object.defineProperty(event, "isStopping", { get: () => this.isStopping });
    Object.defineProperty(event, "signal", { get: () => this.signal, enumerable: true });
    try {
      this.#startHandlerClock();
      await this.#limit.race(this.#call(event as EventWithoutTransaction<Tx>, undefined));
    } catch (error) {
      // A transaction that the handler has left behind must not commit after this failure.
      this.#limit.expire(error);
      if (!this.#overtime || this.#isCommitted) throw error;
      // The retry would repeat a call that may still succeed.
      if (this.#unfinished) await atMost(Math.max(this.#overtime.end - performance.now(), 0), this.#unfinished);
      throw this.#overtime.error;
    }
    // If the handler has caught the failure of its transaction, its answer is not stored. So that is a failed attempt.
    await (own ?? this.#commit(async () => {}));
  }

  /**
   * Keeps a handler from calling other services again and again while its event cannot be marked as done. Returns
   * false if the inbox knows the event.
   */
  async #tryClaim(): Promise<boolean> {
    this.#startClaimClock();
    let isNew = true;
    await this.#transact(this.#claim.first, (_, [row]) => {
      isNew = this.#newEvents(row).length > 0;
      return Promise.reject(END_OF_TRIAL);
    }).catch((error) => {
      if (findCause(error, "NotClaimed")) throw error;
    });
    this.#surroundings.onClaimed?.();
    return isNew;
  }

  /** Claims the events, and gives `work` those that have not taken effect yet, if there are any. */
  async #commit(work: (tx: Tx, events: readonly Event[]) => Promise<unknown>): Promise<void> {
    this.#startClaimClock();
    await this.#transact(this.#claim.first, async (tx, [row], beforeCommit) => {
      this.#surroundings.onClaimed?.();
      this.#startHandlerClock();
      const events = this.#newEvents(row);
      if (events.length > 0) await work(tx, events);
      this.#startCommitClock();
      const { last } = this.#claim;
      const closing = last && (beforeCommit ? beforeCommit(last) : query(senderOf(tx), last));
      if (closing) await Promise.resolve(closing).catch(explainAborted);
    });
    this.#isCommitted = true;
    // The task will not come again, so a revocation must not cut what its handler still reads.
    this.#surroundings.connections?.clear();
  }

  #newEvents(claimed: Row | undefined): readonly Event[] {
    const isNew = claimed?.is_new as boolean[] | undefined;
    return isNew ? this.#events.filter((_, n) => isNew[n]) : this.#events;
  }

  /** Runs a transaction. If it cannot be opened, the adapter has discarded that connection, and another may work. */
  async #transact<T>(first: string, work: Work<Tx, T>): Promise<T> {
    const limit = this.#limit;
    // Our own limits have to come first, because they know which part is late.
    const calls = this.#isGroup ? this.#events.length : 1;
    const plan = {
      first: allowSlowReading(first, this.#handler.timeout),
      timeout: 2 * OPEN_LIMIT + (calls + 1) * this.#handler.timeout + 1000,
      signal: limit,
      connections: this.#isCommitted ? undefined : this.#surroundings.connections,
    };
    let isOpen = false;
    const limitedWork: Work<Tx, T> = async (tx, rows, beforeCommit) => {
      isOpen = true;
      limit.throwIfEnded();
      return await limit.race(work(tx, rows, beforeCommit));
    };
    for (let isLastTry = false; ; isLastTry = true) {
      limit.throwIfEnded();
      this.#openTransactions++;
      try {
        return await limit.race(this.#surroundings.database.transaction(plan, limitedWork));
      } catch (error) {
        limit.throwIfAborted();
        if (isOpen) throw error;
        if (isLastTry || sqlstate(error) === SQLSTATE.claimedByAnother) throw new NotClaimed(error);
      } finally {
        this.#openTransactions--;
      }
    }
  }

  /** Runs the user's code: the wrapper, the schema and the handler. */
  async #call(events: ActiveEvent | ActiveEvent[], tx: Tx | undefined): Promise<void> {
    const { run, schema, bigints } = this.#handler;
    const asWanted = (event: ActiveEvent) => (bigints ? event : withRoundedIntegers(event));
    const input = Array.isArray(events) ? events.map(asWanted) : asWanted(events);
    const { wrapper } = this.#surroundings;
    const handle = async () => await run(schema ? await checkPayloads(schema, input) : input, tx);
    // `enterWith` of an AsyncLocalStorage changes the current resource, which other events may share.
    const call = new AsyncResource("waljet.handler").runInAsyncScope(() =>
      wrapper ? callWrapped(wrapper, input, handle, tx) : handle(),
    );
    this.#unfinished = call;
    try {
      await call;
    } catch (error) {
      const hint = isPoolTimeout(error) && this.#fullPoolHint();
      throw hint ? new Error(`the handler has got no connection, since ${hint}`, { cause: error }) : error;
    } finally {
      this.#unfinished = undefined;
    }
  }

  #startClaimClock(): void {
    this.#limit.restart(OPEN_LIMIT, () => new NotClaimed(notOpened()));
  }

  /** Only the handler's time counts against the event. */
  #startHandlerClock(): void {
    const { timeout } = this.#handler;
    this.#limit.restart(timeout, () => {
      const hint = this.#fullPoolHint();
      const error = new TimedOut(`the handler ran for more than its timeout of ${timeout} ms${hint && `; ${hint}`}`);
      if (this.#handler.transaction || this.#isCommitted || this.#overtime) return error;
      this.#overtime = { error, end: performance.now() + OVERTIME };
      this.#surroundings.onOvertime?.();
      if (this.#limit.hasSignal || this.#openTransactions > 0) return error;
      // A call that cannot notice its timeout does all of its work, so it may still commit.
      this.#limit.restart(OVERTIME, () => error);
      return undefined;
    });
  }

  /** A handler that learns of its timeout may return before its work is done. */
  #noticeTimeout(): void {
    if (this.#overtime) this.#limit.expire(this.#overtime.error);
  }

  /** The commit can run deferred triggers, or wait for a statement of the handler, which the server ends first. */
  #startCommitClock(): void {
    const limit = this.#handler.timeout + OPEN_LIMIT;
    this.#limit.restart(limit, () => new ConnectionLost(new Error(`COMMIT has got no answer within ${limit} ms`)));
  }

  #fullPoolHint(): string {
    const usage = this.#surroundings.database.poolUsage?.();
    return usage && usage.inUse >= usage.size ? fullPool(usage) : "";
  }
}

const SECOND_TRANSACTION =
  "event.transaction() was called twice, but the event is done after the first: to read, use event.read()";

function fullPool({ size }: PoolUsage): string {
  return (
    `the pool has ${size} connections, and all are in use. A handler that also uses the pool needs a second one: ` +
    "use tx, or a pool that is larger than concurrency"
  );
}
