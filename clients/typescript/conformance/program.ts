/** The worker that the suite in clients/conformance drives. Each event says what its handler is to do. */

import { AsyncLocalStorage } from "node:async_hooks";
import { existsSync, writeSync } from "node:fs";
import { connect, createServer } from "node:net";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import {
  type ActiveEvent,
  type Database,
  type Event,
  type EventWithoutTransaction,
  publish,
  type Queryable,
  Rejected,
  RetryLater,
  type Schema,
  Worker,
  type WorkerOptions,
} from "waljet";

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
  /** Closes the connection of `tx`. Default: its method `end`, which is an error if it has none. */
  close?(tx: Tx): unknown;
}

interface Orders {
  show?: boolean;
  number?: number | bigint;
  secret?: string;
  timers?: { payload: number; at: string; key?: string; replace?: boolean }[];
  times?: number;
  relents?: boolean;
  sleep?: number;
  lasts?: boolean;
  hold?: string;
  hang?: string;
  answer?: boolean;
  read?: boolean | "write";
  afterwards?: boolean;
  context?: boolean;
  provider?: number;
  after?: number;
  pause?: boolean;
  until?: string;
  do?: "fail" | "reject" | "later" | "unprintable" | "exit" | WithTransaction;
}

type WithTransaction = "swallow" | "violate" | "miscast" | "commit" | "rollback" | "unawaited" | "close";

type Ordered = ActiveEvent<Orders | null | undefined>;

/** What both a worker and a handler have in other units or under other names. */
interface Retries {
  retry_for?: number;
  backoff?: number;
  on_dead?: "park" | "pass";
}

interface HandlerSettings extends Retries {
  on: string;
  transaction?: boolean;
  batch?: number;
  group?: number;
  timeout?: number;
  typed?: boolean;
  rate?: string;
  max_running?: number;
  per?: "tenant";
  start?: "first";
  burst?: number;
  limit?: string;
  attempts?: number;
}

const { WORKER_CONSUMER = "", WORKER_NAME = "", WORKER_OPTIONS = "{}", WORKER_HANDLERS = "[]" } = process.env;
const { max_silence, ...options }: WorkerOptions & Retries & { max_silence?: number } = JSON.parse(WORKER_OPTIONS);
const handlers: HandlerSettings[] = JSON.parse(WORKER_HANDLERS);

export const poolOptions = { connectionString: process.env.DATABASE_URL, max: options.concurrency ?? 8 };

const tenant = new AsyncLocalStorage<string>();

const WITH_TOTAL: Schema<Orders> = {
  "~standard": {
    validate: (value) =>
      Number.isInteger((value as { total?: unknown } | null)?.total)
        ? { value: value as Orders }
        : { issues: [{ path: ["total"], message: "expected an integer" }] },
  },
};

export async function work<Tx>(library: Library<Tx>): Promise<void> {
  const worker = new Worker(WORKER_CONSUMER, library.database, {
    ...withRetries(options),
    timeout: milliseconds(options.timeout),
    maxSilence: milliseconds(max_silence),
    logger: { info: console.error, warn: console.error, error: console.error },
  });
  worker.around(wrap);
  for (const { on, transaction, batch, group, timeout, typed, max_running: maxRunning, ...rest } of handlers) {
    const rules = { ...withRetries(rest), maxRunning };
    const common = { timeout: milliseconds(timeout), schema: typed ? WITH_TOTAL : undefined, ...rules };
    if (transaction === false) {
      worker.on<Orders>(on, (event) => handleWithoutTransaction(library, event), { ...common, transaction });
    } else if (batch) {
      const handleAll = async (events: Ordered[], tx: Tx) => {
        for (const event of events) await handle(library, event, tx, events.length);
      };
      worker.on<Orders>(on, handleAll, { ...common, batch });
    } else {
      worker.on<Orders>(on, (event, tx) => handle(library, event, tx, 1), { ...common, group });
    }
  }
  if (process.env.WORKER_SERVER !== undefined) createServer().listen(0, "127.0.0.1");
  const running = worker.run();
  const watch = watchLiveness(worker);
  await running.finally(() => clearInterval(watch));
}

async function handle<Tx>(library: Library<Tx>, event: Ordered, tx: Tx, batch: number): Promise<void> {
  const { insert, execute, close = end } = library;
  announce(event);
  await callProvider(event);
  await insert(tx, effect(event, batch));
  for (const { payload, ...options } of event.data?.timers ?? []) {
    await publish(tx as Queryable, "reminder.due", event.id, payload, options);
  }
  const order = await obey(event);
  if (order === "swallow") await Promise.allSettled([execute(tx, "SELECT 1/0")]);
  if (order === "violate") await execute(tx, `INSERT INTO effect (seen) VALUES ('${event.data?.secret}')`);
  if (order === "miscast") await execute(tx, `SELECT '${event.data?.secret}'::text::integer`);
  if (order === "commit" || order === "rollback") {
    await Promise.allSettled([execute(tx, order)]);
    await Promise.allSettled([insert(tx, effect(event, batch))]);
  }
  if (order === "unawaited") {
    const later = async () => {
      await execute(tx, "SELECT pg_sleep(0.2)");
      await insert(tx, effect(event, batch));
    };
    later().catch(() => {});
  }
  if (order === "close") await close(tx);
}

function end(tx: unknown): unknown {
  return (tx as { end(): unknown }).end();
}

async function handleWithoutTransaction<Tx>(
  { insert, execute }: Library<Tx>,
  event: EventWithoutTransaction<Tx, Ordered["data"]>,
): Promise<void> {
  announce(event);
  await callProvider(event);
  if (event.data?.read === "write") await event.read((tx) => insert(tx, effect(event, 1)));
  else if (event.data?.read) await event.read((tx) => execute(tx, "SELECT 1"));
  await obey(event);
  if (event.data?.answer) await event.transaction((tx) => insert(tx, effect(event, 1)));
  if (event.data?.afterwards) throw new Error("told to fail afterwards");
}

async function wrap(event: Event | Event[], call: () => Promise<unknown>): Promise<void> {
  if (Array.isArray(event)) return void (await call());
  if (event.tenantId) tenant.enterWith((tenant.getStore() ?? "") + event.tenantId);
  try {
    await call();
  } catch {
    writeSync(1, `around ${event.id}\n`);
  }
}

function watchLiveness(worker: { alive(): boolean }): NodeJS.Timeout {
  let wasAlive = false;
  return setInterval(() => {
    if (wasAlive && !worker.alive()) writeSync(1, "not alive\n");
    wasAlive = worker.alive();
  }, 100);
}

function withRetries<T extends Retries>({ retry_for, backoff, on_dead, ...rest }: T) {
  return { ...rest, retryFor: milliseconds(retry_for), backoff: milliseconds(backoff), onDead: on_dead };
}

function milliseconds(seconds: number | undefined): number | undefined {
  return seconds && Math.round(seconds * 1000);
}

function announce(event: Event): void {
  writeSync(1, `call ${event.id} ${event.attempt}\n`);
}

async function callProvider({ id, data }: Ordered): Promise<void> {
  if (!data?.provider) return;
  const socket = connect(data.provider, "127.0.0.1");
  socket.write(`${id}\n`);
  const answer = await firstLine(socket).finally(() => socket.destroy());
  const [word, seconds = ""] = answer.split(" ");
  if (word === "later" || word === "pause") throw new RetryLater(seconds, { pause: word === "pause" });
  if (word !== "ok") throw new Error("told to fail by the provider");
}

async function firstLine(input: NodeJS.ReadableStream): Promise<string> {
  for await (const line of createInterface({ input })) return line;
  return "";
}

/** Carries out the orders that need no transaction, and returns another one. */
async function obey(event: Ordered): Promise<Orders["do"]> {
  const { data, attempt, isLastAttempt } = event;
  if (process.env.WORKER_BROKEN !== undefined) throw new Error("told to fail");
  if (!data || attempt > (data.times ?? attempt) || (data.relents && isLastAttempt)) return undefined;
  // A handler that has timed out must not keep the process from ending.
  if (data.sleep) await sleep(data.sleep * 1000, undefined, { ref: false, signal: event.signal });
  while (data.lasts && !event.isStopping) await sleep(20, undefined, { ref: false });
  while (data.hold && !existsSync(data.hold)) await sleep(20, undefined, { ref: false, signal: event.signal });
  while (data.hang && !existsSync(data.hang)) await sleep(20, undefined, { ref: false });
  if (data.do === "fail") throw new Error("told to fail");
  if (data.do === "reject") throw new Rejected("told to reject");
  if (data.do === "later" && !(data.until && existsSync(data.until))) {
    throw new RetryLater((data.after ?? 0) * 1000, { pause: data.pause });
  }
  if (data.do === "unprintable") throw unprintable();
  if (data.do === "exit") process.exit(9);
  return data.do;
}

function unprintable(): Error {
  const refuse = () => {
    throw new Error("told not to be printed");
  };
  const members = Object.fromEntries(
    ["stack", "message", "toString", inspect.custom].map((name) => [name, { get: refuse }]),
  );
  return Object.create(Error.prototype, members);
}

function effect(event: Ordered, batch: number): Effect {
  const seen = event.data?.show
    ? show(event)
    : (event.data?.context && tenant.getStore()) || event.data?.number?.toString() || null;
  return { consumer: WORKER_CONSUMER, eventId: event.id, worker: WORKER_NAME, attempt: event.attempt, batch, seen };
}

function show(event: Event): string {
  const members = Object.entries({ ...event, payload: event.payload.toString(), signal: undefined });
  const snakeCase = (name: string) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
  return JSON.stringify(Object.fromEntries(members.map(([name, value]) => [snakeCase(name), value])));
}
