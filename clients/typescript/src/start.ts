/** What a worker does before its first request: it checks the adapter, declares the consumer, and connects to NATS. */

import { setTimeout as sleep } from "node:timers/promises";
import type { ConnectionOptions, NatsConnection } from "@nats-io/transport-node";
import type { Database, GiveUpSignal, Work } from "./database.js";
import { findCause, isConnectionLost, reason, SQLSTATE, sqlstate } from "./errors.js";
import type { Log } from "./log.js";
import { connectNats, isLoginRefused } from "./nats.js";
import { type Declaration, declareStatement } from "./protocol.js";
import { findSender, query } from "./sql.js";
import { notOpened, OPEN_LIMIT, TimeLimit } from "./time-limit.js";

/** The pause between two tries to reach a server, in milliseconds. */
const PAUSE = 1000;

/** The setting lasts as long as its transaction. */
const SET_MARK = "SELECT set_config('waljet.mark', 'set', true)";
const READ_MARK = "SELECT coalesce(current_setting('waljet.mark', true), '') AS mark";

const NOT_SHARED =
  "the statements of tx do not run in the transaction that has run plan.first, so an event could be lost or take " +
  "effect twice\nhint: the adapter has to open one transaction, and run plan.first and all of tx on its connection";

export interface Declared {
  subject: string;
  /** Whether the adapter lets the worker send a statement before COMMIT. */
  usesGuard: boolean;
}

export class Start<Tx> {
  readonly #database: Database<Tx>;
  readonly #declaration: Declaration;
  readonly #log: Log;
  readonly #stop: AbortSignal;

  constructor(database: Database<Tx>, declaration: Declaration, log: Log, stop: AbortSignal) {
    this.#database = database;
    this.#declaration = declaration;
    this.#log = log;
    this.#stop = stop;
  }

  /** Returns nothing if the worker is stopped meanwhile. */
  async reachDatabase(): Promise<Declared | undefined> {
    const retry = <T>(action: () => Promise<T>) => this.#retry("call waljet.add_consumer", action, setupHint);
    const sharing = await retry(() => this.#transact(SET_MARK, (tx, _, beforeCommit) => trySharing(tx, beforeCommit)));
    const refusal = sharing === "separate" ? NOT_SHARED : await retry(() => this.#checkClient());
    if (refusal) throw new Error(`${this.#declaration.name}: ${refusal}`);
    const subject = await retry(() => this.declare());
    if (subject === undefined) return undefined;
    return { subject, usesGuard: sharing === "shared" };
  }

  /** Returns nothing if the worker is stopped meanwhile. */
  reachNats(options: ConnectionOptions): Promise<NatsConnection | undefined> {
    const loginHint = (error: unknown) => (isLoginRefused(error) ? "check the login of NATS_URL" : undefined);
    return this.#retry("connect to NATS", () => connectNats(options, this.#log), loginHint);
  }

  /** Declares the consumer, and returns its subject. */
  declare(patience?: number): Promise<string> {
    return this.#transact(declareStatement(this.#declaration), async (_, [row]) => String(row?.subject), patience);
  }

  #checkClient(): Promise<string | undefined> {
    return this.#inTime(async () => this.#database.check?.());
  }

  #transact<T>(first: string, work: Work<Tx, T>, patience?: number): Promise<T> {
    return this.#inTime(
      (signal) => this.#database.transaction({ first, timeout: OPEN_LIMIT + 1000, signal }, work),
      patience,
    );
  }

  async #inTime<T>(action: (signal: GiveUpSignal) => Promise<T>, patience = OPEN_LIMIT): Promise<T> {
    const limit = new TimeLimit();
    const giveUp = () => limit.expire(new Error("the worker stops"));
    this.#stop.addEventListener("abort", giveUp);
    limit.restart(patience, () => notOpened(patience));
    try {
      return await limit.race(action(limit));
    } finally {
      limit.clear();
      this.#stop.removeEventListener("abort", giveUp);
    }
  }

  /** Tries until `action` succeeds or the worker stops. An error that has a hint needs a person, and is thrown. */
  async #retry<T>(
    what: string,
    action: () => Promise<T>,
    hintFor: (error: unknown) => string | undefined,
  ): Promise<T | undefined> {
    let logged: string | undefined;
    while (!this.#stop.aborted) {
      try {
        return await action();
      } catch (cause) {
        const [text, hint] = [reason(cause), hintFor(cause)];
        if (hint) throw new Error(`${this.#declaration.name}: could not ${what}: ${text}\nhint: ${hint}`, { cause });
        if (text !== logged && !this.#stop.aborted) this.#log.warn(`could not ${what}, and tries again: ${text}`);
        logged = text;
        await sleep(PAUSE, undefined, { signal: this.#stop }).catch(() => {});
      }
    }
    return undefined;
  }
}

/** Finds out whether the worker can send a further statement in the transaction that has set the mark. */
async function trySharing(tx: unknown, beforeCommit: unknown): Promise<"shared" | "separate" | "unknown"> {
  if (beforeCommit) return "shared";
  try {
    const sender = findSender(tx);
    const mark = sender && (await query(sender, READ_MARK))[0]?.mark;
    return mark === "set" ? "shared" : mark === "" ? "separate" : "unknown";
  } catch (error) {
    if (sqlstate(error) || isConnectionLost(error)) throw error;
    // The object only looks like that of a library which we know.
    return "unknown";
  }
}

/** Returns what to do about an error of the declaration, unless waiting may help. */
function setupHint(error: unknown): string | undefined {
  if (findCause(error, "UnusableClient"))
    return "give database() a client as docs/workers/frameworks/prisma.md describes it";
  const code = sqlstate(error);
  // The messages of these three errors end with the command for this consumer, since some drivers drop the hint.
  if (code === SQLSTATE.otherStream)
    return "correct the worker's option stream, or move the consumer with the command in this message";
  if (code === SQLSTATE.otherRole)
    return "correct the role in the URL of the database, or use the command in this message";
  if (code === SQLSTATE.tooManyConsumers)
    return "remove the consumers that have no workers any more; `waljet consumers` lists them";
  if (code === SQLSTATE.noSchema || code === SQLSTATE.noFunction)
    return "run `waljet init --consumer` for this database";
  if (code === SQLSTATE.noPrivilege)
    return "let the role of the worker call it: waljet init --consumer --grant-to ROLE";
  if (code === "22023") return "correct the worker's name, types or options";
  if (code === "3D000") return "create the database, or correct its name in the URL";
  if (code === "28000" || code === "28P01") return "check the role and the password in the URL of the database";
  return undefined;
}
