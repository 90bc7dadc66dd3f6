/**
 * Runs Prisma's queries in a transaction that the worker has opened, on a connection of Prisma's own pool.
 *
 * Prisma offers no way to discard a connection. And when it rolls back between two statements of a nested write, it
 * still sends the second one, which then commits by itself. So the worker lends Prisma a guarded client of pg. For
 * that, this module wraps `startTransaction` of @prisma/adapter-pg. The service's own transactions pass unchanged.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import type { Pool } from "pg";
import type { Database } from "./database.js";
import { fromDriver } from "./driver.js";
import { pgDriver, type UseClient } from "./pg-driver.js";
import { type Client, guardedTransaction } from "./prisma-transactions.js";

/** What we use of Prisma's interface for driver adapters, and of its implementation for pg. */
interface DriverAdapter {
  client: Pool;
  startTransaction(isolationLevel?: string): Promise<{ options: { usePhantomQuery: boolean } }>;
  dispose(): Promise<void>;
}

interface DriverAdapterFactory {
  adapterName: string;
  constructor: new (config: object) => { connect(): Promise<DriverAdapter> };
}

interface Loan {
  client: { query(statement: never): Promise<unknown> };
  /** Is called when Prisma regards its transaction as ended. */
  onReturned?(): void;
  isReturned?: boolean;
  /** Set when Prisma has taken the client. A loan counts for one transaction, and not for others that it starts. */
  taken?: { pool: Pool; isolationLevel: string | undefined };
}

const loans = new AsyncLocalStorage<Loan>();

/** Answers without a server. */
const NO_CLIENT = { query: async () => ({ fields: [], rows: [] }) };

/** The worker has its own limits. This is the longest time that a timer takes. */
const NO_LIMITS = { maxWait: 2 ** 31 - 1, timeout: 2 ** 31 - 1 };

/** Returns the adapter, or nothing if the client does not send its statements through @prisma/adapter-pg. */
export async function onPoolOf<Tx extends object>(
  prisma: Client,
): Promise<{ database: Database<Tx>; isOutdated(): boolean } | undefined> {
  const factory = (prisma as { _engineConfig?: { adapter?: DriverAdapterFactory } })._engineConfig?.adapter;
  if (factory?.adapterName !== "@prisma/adapter-pg") return undefined;
  // The loan is made for the engine in JavaScript. The engine in Rust calls the adapter from threads of its own.
  if ((prisma as { _engine?: { name?: string } })._engine?.name !== "ClientEngine") return undefined;
  await acceptLoans(factory);

  // An empty transaction shows which pool and isolation level the client has.
  const trial: Loan = { client: NO_CLIENT };
  const isInUse = await lend(prisma, trial, async () => !trial.isReturned);
  if (!trial.taken || !isInUse) return undefined;
  const { pool, isolationLevel } = trial.taken;
  // The guard also sees whole operations: an extension can delay their statements, and a late one never sends any.
  const use: UseClient<Tx> = (client, work, guard) =>
    lend(prisma, { client }, (tx: Tx) => work(guardedTransaction(tx, guard)));
  const onPg = fromDriver(pgDriver(pool, use));
  const isolation = isolationLevel ? `SET TRANSACTION ISOLATION LEVEL ${isolationLevel}; ` : "";
  return {
    database: {
      ...onPg,
      transaction: (plan, work) => onPg.transaction({ ...plan, first: isolation + plan.first }, work),
    },
    // After `$disconnect()`, Prisma makes a new pool.
    isOutdated: () => pool.ending,
  };
}

function lend<Tx extends object, T>(prisma: Client, loan: Loan, work: (tx: Tx) => Promise<T>): Promise<T> {
  let isWorking = false;
  let worked: Promise<T> | undefined;
  const onLentClient = async (tx: Tx) => {
    // On another connection, the handler's writes would commit without the claim. An extension that repeats failed
    // transactions leads there.
    if ((!loan.taken || loan.isReturned) && loan.client !== NO_CLIENT) throw notLent();
    isWorking = true;
    try {
      worked = work(tx);
      return await worked;
    } finally {
      isWorking = false;
    }
  };
  return new Promise((resolve, reject) => {
    // `$disconnect()` waits for our connection, and the handler's next query would wait for `$disconnect()`.
    loan.onReturned = () => {
      loan.isReturned = true;
      if (isWorking) reject(new Error("Prisma was disconnected while a handler ran: await worker.stop() first"));
    };
    const ended = loans.run(loan, () => prisma.$transaction(onLentClient as never, NO_LIMITS));
    // The handler's own outcome comes first, whatever an extension of `$transaction` has made of it.
    ended
      .finally(() => worked)
      .then(() => worked ?? Promise.reject(notLent()))
      .then(resolve, reject);
  });
}

function notLent(): Error {
  return new Error(
    "Prisma has not used the worker's connection: give database() a client with Prisma's own $transaction",
  );
}

const wrappedClasses = new WeakSet<DriverAdapter>();

/** Wraps the method of the class, because the client may be connected already, and hides its instance. */
async function acceptLoans(factory: DriverAdapterFactory): Promise<void> {
  // The package does not export that class. A new pool opens no connection before it is used.
  const sample = await new factory.constructor({}).connect();
  await sample.dispose();
  const prototype: DriverAdapter = Object.getPrototypeOf(sample);
  if (wrappedClasses.has(prototype)) return;
  wrappedClasses.add(prototype);

  const { startTransaction } = prototype;
  prototype.startTransaction = async function (isolationLevel) {
    const loan = loans.getStore();
    if (!loan || loan.taken) return startTransaction.call(this, isolationLevel);
    loan.taken = { pool: this.client, isolationLevel };

    // The worker has sent BEGIN already, listens for the connection's errors, and will release it.
    const ignore = () => {};
    const release = () => loan.onReturned?.();
    const standIn = { on: ignore, removeListener: ignore, release, query: NO_CLIENT.query as unknown };
    const transaction = await startTransaction.call(
      Object.create(this, { client: { value: { connect: async () => standIn } } }),
    );
    standIn.query = (statement: never) => loan.client.query(statement);
    // With this option, Prisma sends neither COMMIT nor ROLLBACK.
    transaction.options = { ...transaction.options, usePhantomQuery: true };
    return transaction;
  };
}
