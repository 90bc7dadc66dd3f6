/** A dispatcher that does only what a test tells it. The suite in clients/conformance has the real one. */

import type { NatsConnection } from "@nats-io/transport-node";
import { type Database, Worker, type WorkerOptions } from "waljet";
import { connectNats, freePort, sql, startNats, until } from "./servers.js";

/** Stand-ins for the functions of schema `waljet`, so that a test needs no owner who issues tickets. */
const FUNCTIONS = `
  CREATE SCHEMA IF NOT EXISTS waljet;
  CREATE TABLE declared (n serial, name text, types text[], start text, attempts integer);
  CREATE TABLE subject AS SELECT current_database()::text AS subject;
  CREATE TABLE claimed (ticket text);
  CREATE TABLE inbox (id text PRIMARY KEY);
  CREATE FUNCTION waljet.add_consumer(text, text[], text, integer, text, text[]) RETURNS text LANGUAGE sql AS $$
    INSERT INTO declared (name, types, start, attempts) VALUES ($1, $2, $3, $4); SELECT subject FROM subject $$;
  CREATE FUNCTION waljet.refuse_commit() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN RAISE SQLSTATE 'WJ003'; END $$;
  CREATE TABLE refused (backend integer);
  CREATE FUNCTION waljet.claim(text, guard boolean) RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
    IF $1 = 'old' OR pg_backend_pid() IN (TABLE refused) THEN RAISE SQLSTATE 'WJ002'; END IF;
    IF $1 = 'taken' THEN RAISE SQLSTATE 'WJ001'; END IF;
    IF guard THEN EXECUTE 'DECLARE waljet_guard CURSOR WITH HOLD FOR SELECT waljet.refuse_commit()'; END IF;
    INSERT INTO claimed VALUES ($1); RETURN true; END $$;
  CREATE FUNCTION waljet.first_time_exact(text, text) RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO inbox VALUES ($2) ON CONFLICT DO NOTHING; RETURN FOUND; END $$`;

const MAX_PAYLOAD = 16 * 1024;

export interface Answer {
  task: string;
  outcome: string;
  reason?: string;
  stack?: string;
  sqlstate?: string;
  retry_after_ms?: number;
  pause?: boolean;
  event?: number;
}

interface Request {
  subject: string;
  inbox: string;
  concurrency: number;
  handlers: { types: string[]; timeout_ms: number; batch: number }[];
  max_silence_ms?: number;
  fair?: boolean;
  retry_for_ms?: number;
  attempts?: number;
  working: string[];
  answers: Answer[];
}

export interface Message {
  id?: string;
  payload?: string | Buffer;
  headers?: Record<string, string>;
}

let natsPort: Promise<number> | undefined;

async function startServer(): Promise<number> {
  const port = await freePort();
  await startNats(port, `max_payload: ${MAX_PAYLOAD}`);
  return port;
}

export class Dispatcher<Tx> {
  readonly requests: Request[] = [];
  readonly log: string[] = [];
  readonly worker: Worker<Tx>;
  /** What its replies say. */
  revision: number | undefined = 6;
  readonly #nats: NatsConnection;

  /** Runs `body` with a worker that has no handlers yet, and stops that afterwards. */
  static async with<Tx>(
    { url, database }: { url: string; database: Database<Tx> },
    options: WorkerOptions,
    body: (dispatcher: Dispatcher<Tx>) => Promise<void>,
  ): Promise<void> {
    await sql(url, FUNCTIONS);
    natsPort ??= startServer();
    const nats = await connectNats(await natsPort);
    const dispatcher = new Dispatcher(nats, database, { nats: `127.0.0.1:${await natsPort}`, ...options });
    try {
      await body(dispatcher);
    } finally {
      await dispatcher.worker.stop();
      await nats.close();
    }
  }

  private constructor(nats: NatsConnection, database: Database<Tx>, options: WorkerOptions) {
    const write = (line: string) => void this.log.push(line);
    this.worker = new Worker("billing's", database, { logger: { info: write, warn: write }, ...options });
    this.#nats = nats;
    nats.subscribe("*", {
      callback: (_, message) => {
        this.requests.push({ ...message.json<Request>(), subject: message.subject, inbox: message.reply ?? "" });
        message.respond(`${JSON.stringify({ tasks: [], revision: this.revision })}\n`);
      },
    });
  }

  async start(): Promise<void> {
    void this.worker.run();
    await until("the worker asks", () => this.requests.length);
  }

  reply(body: string | Buffer): void {
    this.#nats.publish(this.requests[0]?.inbox ?? "", body);
  }

  /** Sends a task for the handler of exactly this type. Its id is also its ticket, and the id of its event. */
  send(id: string, type: string, messages: Message[] = [{}], members: { recall?: boolean } = {}): void {
    const handler = this.requests[0]?.handlers.findIndex(({ types }) => types.includes(type));
    const payloads = messages.map(({ payload }) => Buffer.from(payload ?? ""));
    const events = messages.map((message, n) => ({
      id: message.id ?? id,
      type,
      aggregate_type: "order",
      aggregate_id: "42",
      tenant_id: null,
      schema_version: 2,
      committed_at: "2026-01-05T10:00:00.123456Z",
      attempt: 3,
      headers: message.headers ?? {},
      size: payloads[n]?.length,
    }));
    const head = JSON.stringify({ ...members, revision: this.revision, tasks: [{ id, ticket: id, handler, events }] });
    this.reply(Buffer.concat([Buffer.from(`${head}\n`), ...payloads]));
  }

  answer(id: string): Promise<Answer> {
    const find = () => this.requests.flatMap(({ answers }) => answers).find(({ task }) => task === id);
    return until(`task ${id} is answered`, find);
  }

  run(id: string, type = id, messages?: Message[]): Promise<Answer> {
    this.send(id, type, messages);
    return this.answer(id);
  }
}
