/** The worker that the suite in clients/conformance drives. Each event says what its handler is to do. */

import { existsSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { type Database, type Event, Rejected, Worker, type WorkerOptions } from "waljet";

export interface Effect {
  consumer: string;
  eventId: string;
  worker: string;
  attempt: number;
  batch: number;
  seen: string | null;
}

/** What differs between the libraries. */
export interface Library<Tx> {
  database: Database<Tx>;
  insert(tx: Tx, effect: Effect): PromiseLike<unknown>;
  execute(tx: Tx, statement: string): PromiseLike<unknown>;
}

interface Orders {
  show?: boolean;
  times?: number;
  sleep?: number;
  hold?: string;
  answer?: boolean;
  do?: "fail" | "reject" | "swallow" | "commit" | "rollback" | "exit";
}

type Ordered = Event<Orders | null | undefined>;

const { WORKER_CONSUMER = "", WORKER_NAME = "", WORKER_OPTIONS = "{}", WORKER_HANDLERS = "[]" } = process.env;
const options: WorkerOptions = JSON.parse(WORKER_OPTIONS);
const handlers: { on: string; transaction?: boolean; batch?: number; timeout?: number }[] = JSON.parse(WORKER_HANDLERS);

export const poolOptions = { connectionString: process.env.DATABASE_URL, max: options.concurrency ?? 8 };

export async function work<Tx>({ database, insert, execute }: Library<Tx>): Promise<void> {
  async function handle(event: Ordered, tx: Tx, batch: number): Promise<void> {
    announce(event);
    await insert(tx, effect(event, batch));
    const order = await obey(event);
    if (order === "swallow") await Promise.allSettled([execute(tx, "SELECT 1/0")]);
    if (order === "commit" || order === "rollback") {
      await Promise.allSettled([execute(tx, order)]);
      await Promise.allSettled([insert(tx, effect(event, batch))]);
    }
  }

  const logger = { info: console.error, warn: console.error };
  const worker = new Worker(WORKER_CONSUMER, database, { ...options, timeout: milliseconds(options.timeout), logger });
  for (const { on, transaction, batch, timeout: seconds } of handlers) {
    const timeout = milliseconds(seconds);
    if (transaction === false) {
      worker.on<Orders>(
        on,
        async (event) => {
          announce(event);
          await obey(event);
          if (event.data?.answer) await event.transaction((tx) => insert(tx, effect(event, 1)));
        },
        { transaction, timeout },
      );
    } else if (batch) {
      worker.on<Orders>(
        on,
        async (events, tx) => {
          for (const event of events) await handle(event, tx, events.length);
        },
        { batch, timeout },
      );
    } else {
      worker.on<Orders>(on, (event, tx) => handle(event, tx, 1), { timeout });
    }
  }
  await worker.run();
}

function milliseconds(seconds: number | undefined): number | undefined {
  return seconds && Math.round(seconds * 1000);
}

function announce(event: Event): void {
  writeSync(1, `call ${event.id} ${event.attempt}\n`);
}

/** Carries out the orders that need no transaction, and returns another one. */
async function obey({ data, attempt }: Ordered): Promise<Orders["do"]> {
  if (process.env.WORKER_BROKEN !== undefined) throw new Error("told to fail");
  if (!data || attempt > (data.times ?? attempt)) return undefined;
  // A handler that has timed out must not keep the process from ending.
  if (data.sleep) await sleep(data.sleep * 1000, undefined, { ref: false });
  while (data.hold && !existsSync(data.hold)) await sleep(20, undefined, { ref: false });
  if (data.do === "fail") throw new Error("told to fail");
  if (data.do === "reject") throw new Rejected("told to reject");
  if (data.do === "exit") process.exit(9);
  return data.do;
}

function effect(event: Ordered, batch: number): Effect {
  const seen = event.data?.show ? show(event) : null;
  return { consumer: WORKER_CONSUMER, eventId: event.id, worker: WORKER_NAME, attempt: event.attempt, batch, seen };
}

function show(event: Event): string {
  const members = Object.entries({ ...event, payload: event.payload.toString(), signal: undefined });
  const snakeCase = (name: string) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
  return JSON.stringify(Object.fromEntries(members.map(([name, value]) => [snakeCase(name), value])));
}
