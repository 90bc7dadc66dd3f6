/** Lets time pass in a test. No real clock moves: the test's timers fire early, in the order of their times. */

import { AsyncLocalStorage } from "node:async_hooks";
import { checkDelay } from "./due-time.js";
import type { Event } from "./event.js";
import { handle } from "./handle.js";
import { parseExactly } from "./large-integers.js";
import { COLUMNS } from "./new-event.js";
import { type Publication, publications } from "./publish.js";
import { explainTable, published } from "./published.js";
import { type Queryable, query, senderOf } from "./sql.js";
import { explainSetup, type TimerNotice, timerNotices } from "./timers.js";
import type { Worker } from "./worker.js";

/** A timer that waits. `id` is the id that its event will have. */
export interface Timer<Data = unknown>
  extends Pick<
    Event<Data>,
    "id" | "type" | "aggregateType" | "aggregateId" | "tenantId" | "schemaVersion" | "headers" | "data"
  > {
  readonly key: string;
  /** As it was set. `advance` changes it only for a repeating timer, when that fires. */
  readonly dueAt: Date;
  /** For a repeating timer, such as `1 day`. */
  readonly every?: string;
}

export interface Clock {
  /** Returns the test's timers that still wait, the next one first. */
  timers<Data = unknown>(): Promise<Timer<Data>[]>;
  /**
   * Lets time pass, and returns the events of the timers that have fired. The workers handle each event before the next
   * timer fires. So a handler can cancel a later timer, and a timer that it sets counts from the moment of its event.
   *
   * @param tx As for `handle`: in a test that is rolled back at its end, its transaction.
   */
  advance<Tx>(milliseconds: number, workers?: Worker<Tx> | readonly Worker<Tx>[], tx?: Tx): Promise<Event[]>;
}

/** The ids of a test's timers, each with its delay if it has one. */
type Recording = Map<string, number | undefined>;

/** Those of all calls of `withClock` that surround the running code. */
const recordings = new AsyncLocalStorage<Recording[]>();

timerNotices.subscribe((notice) => {
  const { id, delay } = notice as TimerNotice;
  for (const recording of recordings.getStore() ?? []) recording.set(id, delay ?? recording.get(id));
});

/**
 * Runs `test` with a clock for the timers that it sets with `publish`. Tests that run at the same time do not see or
 * fire each other's timers.
 *
 * @param db The pool, database or client. In a test that is rolled back at its end, its transaction.
 */
export async function withClock<T>(db: Queryable, test: (clock: Clock) => T | PromiseLike<T>): Promise<T> {
  const recording: Recording = new Map();
  return recordings.run([...(recordings.getStore() ?? []), recording], async () => test(new TestClock(db, recording)));
}

// As text, because each library has its own types for the other columns.
const SELECT = `
  SELECT json_build_object(
    'id', id, 'type', aggregate_type || '.' || event_type, 'aggregateType', aggregate_type, 'aggregateId', aggregate_id,
    'key', key, 'tenantId', tenant_id, 'schemaVersion', schema_version, 'headers', headers, 'data', payload,
    'every', every, 'period', extract(epoch FROM due_at - set_at) * 1000,
    'dueAt', due_at, 'remaining', extract(epoch FROM due_at - statement_timestamp()) * 1000)::text AS timer
  FROM waljet.timer WHERE id = ANY (string_to_array($1, ',')::uuid[]) ORDER BY due_at, set_at`;

const TAKE_SINGLE = "DELETE FROM waljet.timer WHERE id = $1::text::uuid RETURNING *";
const TAKE_REPEATING = "SELECT * FROM waljet.take_timers(ARRAY[$1::text::uuid], NULL)";
const INSERT = `INSERT INTO public.outbox (${COLUMNS}) SELECT ${COLUMNS} FROM due`;

/** Finds a repeating timer again, which gets a new id each time that it fires. */
const SUCCESSOR = `
  SELECT id::text AS id FROM waljet.timer WHERE aggregate_type || '.' || event_type = $1 AND aggregate_id = $2
  AND key = $3 AND tenant_id IS NOT DISTINCT FROM $4::text`;

/** A timer that fires more often in one call of `advance` is taken for an endless loop. */
const MOST_FIRINGS = 1000;

interface Waiting {
  timer: Timer;
  /** The same for a timer and for those that replace it. */
  name: string;
  /** Its real time, with the microseconds that a Date lacks. */
  dueText: string;
  /** After how many milliseconds of the test's time it fires. */
  moment: number;
  /** The milliseconds from its setting to its real time. */
  period: number;
}

class TestClock implements Clock {
  readonly #db: Queryable;
  readonly #recording: Recording;
  readonly #moments = new Map<string, number>();
  /** For a repeating timer that has fired, the moment at which it began to wait for the first time. */
  readonly #began = new Map<string, number>();
  /** How many milliseconds the test has let pass. */
  #passed = 0;

  constructor(db: Queryable, recording: Recording) {
    this.#db = db;
    this.#recording = recording;
  }

  async timers<Data>(): Promise<Timer<Data>[]> {
    return (await this.#look()).map(({ timer }) => timer as Timer<Data>);
  }

  async advance<Tx>(milliseconds: number, workers: Worker<Tx> | readonly Worker<Tx>[] = [], tx?: Tx): Promise<Event[]> {
    const end = this.#passed + checkDelay("the time of advance()", milliseconds);
    const [fired, events]: [Waiting[], Event[]] = [[], []];
    // A nightly job computes its time from the real clock, and so sets the same time again. That waits for the next call.
    const isNew = ({ name, dueText }: Waiting) => !fired.some((old) => old.name === name && old.dueText === dueText);
    for (;;) {
      const next = (await this.#look()).find(isNew);
      if (!next || next.moment > end) break;
      if (fired.filter(({ name }) => name === next.name).length === MOST_FIRINGS) throw endlessLoop(next.timer);
      if (!next.timer.every) fired.push(next);
      this.#passed = Math.max(this.#passed, next.moment);
      const own = await this.#fire(next.timer);
      if (next.timer.every) await this.#follow(next);
      events.push(...own);
      for (const worker of [workers].flat()) await handle(worker, own, tx);
    }
    // Their wait begins anew, so that a short step after this one does not fire them.
    for (const waiting of await this.#look()) if (!isNew(waiting)) this.#moments.delete(waiting.timer.id);
    this.#passed = end;
    return events;
  }

  /** Returns the waiting timers, the next one first. A timer that it sees for the first time counts from now. */
  async #look(): Promise<Waiting[]> {
    // A service without timers need not have their table.
    if (this.#recording.size === 0) return [];
    const rows = await query(senderOf(this.#db), SELECT, [[...this.#recording.keys()].join()]).catch(explainSetup);
    const waiting = rows.map((row) => {
      const { dueAt, remaining, every, period, ...timer } = parseExactly(row.timer as string) as ReturnType<
        typeof JSON.parse
      >;
      // A delay counts in full, so that the result does not depend on how fast the test runs.
      const wait = every ? period : (this.#recording.get(timer.id) ?? Math.max(remaining, 0));
      const moment = this.#moments.get(timer.id) ?? (this.#began.get(timer.id) ?? this.#passed) + wait;
      this.#moments.set(timer.id, moment);
      const name = JSON.stringify([timer.type, timer.aggregateId, timer.key, timer.tenantId]);
      return {
        timer: { ...timer, dueAt: new Date(dueAt), ...(every && { every }) },
        name,
        dueText: dueAt,
        moment,
        period,
      };
    });
    return waiting.sort((a, b) => a.moment - b.moment);
  }

  async #follow({ timer, moment, period }: Waiting): Promise<void> {
    const name = [timer.type, timer.aggregateId, timer.key, timer.tenantId ?? null];
    for (const { id } of await query(senderOf(this.#db), SUCCESSOR, name)) {
      this.#recording.set(id as string, undefined);
      this.#began.set(id as string, moment - period);
    }
  }

  #fire({ id, every }: Timer): Promise<Event[]> {
    return published(this.#db, async () => {
      const sql = `WITH due AS (${every ? TAKE_REPEATING : TAKE_SINGLE}) ${INSERT}`;
      await query(senderOf(this.#db), sql, [id]).catch((cause) => explainTable("public.outbox", cause));
      publications.publish({ table: '"public"."outbox"', ids: [id] } satisfies Publication);
    });
  }
}

function endlessLoop({ type, aggregateId }: Timer): Error {
  return new Error(
    `timer ${type} of ${aggregateId} has fired ${MOST_FIRINGS} times in one call of advance(), and is due again: ` +
      "give its handler's timer a longer delay, or let less time pass",
  );
}
