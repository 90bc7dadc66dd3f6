import type { Knex } from "knex";
import type { Client, ClientConfig, Pool, PoolClient } from "pg";
import type { Database } from "./database.js";
import { type Driver, fromDriver } from "./driver.js";
import { guardedClient, pgConnection, pgDriver, type UseClient } from "./pg-driver.js";

export { publish, publishMany } from "./publish.js";
export { cancel } from "./timers.js";

/** What the adapter uses of `db.client`, which Knex declares as `any`. */
interface KnexClient {
  driverName: string;
  driver: { Client: typeof Client };
  config: { connectionPool?: unknown };
  /** It is missing after `db.destroy()`. */
  pool?: KnexPool;
  acquireConnection(): Promise<PoolClient>;
}

interface KnexPool {
  max: number;
  numUsed(): number;
  free?: { resource: PoolClient }[];
  acquire(): { promise: Promise<PoolClient>; abort(): void };
  release(connection: PoolClient): void;
}

/** Returns the adapter for Knex with the client `pg`. Its pool needs `concurrency` connections. */
export function database(db: Knex): Database<Knex.Transaction> {
  const client: KnexClient | undefined = db?.client;
  if (client?.driverName !== "pg" || db.isTransaction) {
    throw new TypeError('expected what knex({ client: "pg" }) returns: workers use no other driver of Knex');
  }
  const { connectionPool } = client.config;
  // The guarded client refuses `release`, and fails the attempt for it.
  const use: UseClient<Knex.Transaction> = (lent, work) => work(transactionOn(db, async () => lent, lent.release));
  return fromDriver({
    ...(isPgPool(connectionPool) ? pgDriver(connectionPool, use) : knexDriver(client, use)),
    guarded(tx, guard) {
      const acquire = async () => guardedClient(await (tx.client as KnexClient).acquireConnection(), guard);
      return transactionOn(db, acquire, () => {
        throw guard.refuse();
      });
    },
  });
}

function isPgPool(pool: unknown): pool is Pool {
  return typeof (pool as Pool | undefined)?.totalCount === "number";
}

/** Returns a copy of `db` that behaves as a transaction. Knex's own way to one would send BEGIN and COMMIT. */
function transactionOn(db: Knex, acquireConnection: () => Promise<PoolClient>, refuse: () => void): Knex.Transaction {
  const tx = db.withUserParams(db.userParams);
  // Knex runs the savepoints of one parent in turn. Otherwise, rolling one back would undo the writes of another.
  const parent = { transactor: tx, isCompleted: () => false, _lastChild: Promise.resolve() };
  const begin = tx.client.transaction.bind(tx.client);
  const transaction = (work: unknown, config: unknown) => begin(work, config, parent);
  // With `transacting`, Knex makes a savepoint of `tx.transaction`.
  Object.assign(tx.client, { transacting: true, transaction, acquireConnection, async releaseConnection() {} });
  const members = {
    isTransaction: true,
    isCompleted: parent.isCompleted,
    savepoint: tx.transaction.bind(tx),
    commit: refuse,
    rollback: refuse,
    destroy: refuse,
  };
  // Some of these members have only a getter, so they cannot be assigned.
  return Object.defineProperties(tx, Object.getOwnPropertyDescriptors(members)) as Knex.Transaction;
}

/** Returns the driver for the pool that Knex has made itself. */
function knexDriver<Tx>(client: KnexClient, use: UseClient<Tx>): Driver<Tx> {
  const opening = watchOpening(client);
  return {
    async connect(signal) {
      const { pool } = client;
      if (!pool) throw new Error("Knex has no pool: call db.destroy() only after the worker has stopped");
      const request = pool.acquire();
      const giveUp = () => {
        request.abort();
        for (const connection of opening) connection.connection.stream.destroy();
      };
      signal.addEventListener("abort", giveUp);
      const connection = await request.promise.finally(() => signal.removeEventListener("abort", giveUp));
      const giveBack = (isBroken: boolean) => {
        if (isBroken) discard(connection);
        pool.release(connection);
      };
      return pgConnection(connection, giveBack, use);
    },
    async discardIdle() {
      for (const { resource } of client.pool?.free ?? []) {
        discard(resource);
        // Knex would wait for the server's goodbye.
        (resource as unknown as Client).connection.stream.destroy();
      }
    },
    poolUsage: () => client.pool && { size: client.pool.max, inUse: client.pool.numUsed(), pool: client.pool },
  };
}

/** Knex replaces a connection that has this mark, and logs the text. */
function discard(connection: PoolClient): void {
  Object.assign(connection, { __knex__disposed: "a worker of waljet has discarded it" });
}

/** Returns the connections that Knex is opening. Knex itself never closes one that hangs there. */
function watchOpening(client: KnexClient): ReadonlySet<Client> {
  const opening = new Set<Client>();
  class WatchedClient extends client.driver.Client {
    constructor(config?: string | ClientConfig) {
      super(config);
      opening.add(this);
      const forget = () => opening.delete(this);
      this.connection.once("readyForQuery", forget).once("end", forget);
    }
  }
  client.driver = Object.create(client.driver, { Client: { value: WatchedClient } });
  return opening;
}
