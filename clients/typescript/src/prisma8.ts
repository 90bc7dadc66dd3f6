/**
 * Runs the queries of Prisma 8 in a transaction that the worker has opened, on a connection of Prisma's own pool.
 *
 * As with earlier versions, the worker lends Prisma a guarded client of pg. For that, this module wraps `acquireClient`
 * of the client's driver. The service's own transactions pass unchanged.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import type { Pool } from "pg";
import type { Database } from "./database.js";
import { fromDriver } from "./driver.js";
import { UnusableClient } from "./errors.js";
import { pgDriver, type UseClient } from "./pg-driver.js";
import { guardedTransaction } from "./prisma8-guard.js";

/** What the adapter uses of a client of `@prisma/orm-postgres/runtime`. */
export interface Prisma8 {
  transaction(work: (tx: object) => PromiseLike<unknown>, options: { timeout: null }): Promise<unknown>;
  runtime(): unknown;
}

/** What handlers get with Prisma 8: the same as the callback of `db.transaction`. */
export type Prisma8Transaction<Db extends Prisma8> = Parameters<Parameters<Db["transaction"]>[0]>[0];

interface Runtime {
  driver: { execute(): Promise<PoolDriver> };
  connection(): Promise<{
    transaction(): Promise<{ driverTx: object; rollback(): Promise<void> }>;
    release(): Promise<void>;
  }>;
}

interface PoolDriver {
  pool?: Pool;
  acquireClient(): Promise<object>;
}

/** The driver takes the client out, so a loan counts for one transaction, and not for others that a handler starts. */
const loans = new AsyncLocalStorage<object[]>();
const wrappedDrivers = new WeakSet<PoolDriver>();

/** Prisma sends these as plain texts, and the statements of its user as objects. */
const OWN_STATEMENT = /^(?:BEGIN.*|COMMIT|ROLLBACK)$/;

export function onPrisma8(db: Prisma8): Database<object> {
  let current: Database<object> | undefined;
  return {
    async transaction(plan, work) {
      current ??= await onPoolOf(db);
      return current.transaction(plan, work);
    },
    poolUsage: () => current?.poolUsage?.(),
    guarded: guardedTransaction,
    closeIdle: async () => current?.closeIdle?.(),
  };
}

async function onPoolOf(db: Prisma8): Promise<Database<object>> {
  const driver = await findDriver(db.runtime() as Runtime);
  if (!driver.pool)
    throw new UnusableClient("the client of Prisma 8 has a single connection, expected a url or a Pool");
  if (!wrappedDrivers.has(driver)) {
    wrappedDrivers.add(driver);
    const { acquireClient } = driver;
    driver.acquireClient = async () => loans.getStore()?.pop() ?? acquireClient.call(driver);
  }

  // An empty transaction shows which isolation level the client has.
  const sent: unknown[] = [];
  await lend(
    db,
    async (statement) => sent.push(statement),
    async () => {},
  );
  const isolation = /ISOLATION LEVEL .*/.exec(String(sent[0]));
  // Prisma reads dates only in this style, and sets it when it takes a connection of a pool that it has not made.
  const settings = `${isolation ? `SET TRANSACTION ${isolation[0]}; ` : ""}SET LOCAL DateStyle = ISO; `;

  const use: UseClient<object> = (client, work, guard) => {
    const query = (statement: unknown) =>
      typeof statement === "string" && OWN_STATEMENT.test(statement)
        ? Promise.resolve()
        : client.query(statement as never);
    return lend(db, query, (tx) => work(guardedTransaction(tx, guard)));
  };
  const onPg = fromDriver(pgDriver(driver.pool, use));
  return { ...onPg, transaction: (plan, work) => onPg.transaction({ ...plan, first: settings + plan.first }, work) };
}

/**
 * The driver with the pool is in a private field. But it has the same base class as a transaction, so a method of that
 * class can return it. No other code runs while that method is replaced.
 */
async function findDriver(runtime: Runtime): Promise<PoolDriver> {
  const connection = await runtime.connection();
  const sample = await connection
    .transaction()
    .then((tx) => tx.rollback().then(() => tx.driverTx))
    .finally(connection.release);
  const base = sample && Object.getPrototypeOf(Object.getPrototypeOf(sample));
  const execute = base?.execute;
  if (!execute) throw new UnusableClient("this version of Prisma has an unknown driver, expected that of Prisma 8.0");
  try {
    base.execute = function (this: PoolDriver) {
      return this;
    };
    return runtime.driver.execute();
  } finally {
    base.execute = execute;
  }
}

function lend<T>(db: Prisma8, query: (statement: unknown) => unknown, work: (tx: object) => Promise<T>): Promise<T> {
  const loan = [{ query, on() {} }];
  let worked: Promise<T> | undefined;
  const onLentClient = (tx: object) => {
    // On another connection, the handler's writes would commit without the claim.
    if (loan.length > 0) throw new UnusableClient("Prisma 8 has not used the worker's connection");
    worked = work(tx);
    return worked;
  };
  // The worker has its own time limits.
  const ended = loans.run(loan, () => db.transaction(onLentClient, { timeout: null })) as Promise<T>;
  // The handler's own error comes first, whatever Prisma has made of it.
  return ended.finally(() => worked);
}
