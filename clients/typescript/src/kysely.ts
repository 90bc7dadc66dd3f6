import {
  type DatabaseConnection,
  Kysely,
  type KyselyConfig,
  PostgresDialect,
  type PostgresDialectConfig,
  type PostgresPoolClient,
  type QueryExecutor,
  Transaction,
} from "kysely";
import type { Pool, PoolClient } from "pg";
import type { Database } from "./database.js";
import { fromDriver } from "./driver.js";
import type { Guard } from "./guard.js";
import { pgDriver } from "./pg-driver.js";

export { publish, publishMany } from "./publish.js";
export { cancel } from "./timers.js";

/** The settings of Kysely and of its dialect that cannot be read from the database. */
export type KyselyOptions = Pick<KyselyConfig, "log"> & Pick<PostgresDialectConfig, "cursor">;

/**
 * Returns the adapter for Kysely. Handlers get the same as the callback of `db.transaction().execute`.
 *
 * @param db Its plugins also apply to the statements of handlers.
 * @param pool The pool of its dialect, which needs `concurrency` connections.
 */
export function database<Tables>(
  db: Kysely<Tables>,
  pool: Pool,
  { log, cursor }: KyselyOptions = {},
): Database<Transaction<Tables>> {
  if (typeof db?.getExecutor !== "function") {
    throw new TypeError("expected a database of Kysely and its pool, as in database(db, pool)");
  }
  const plugins = [...db.getExecutor().plugins];
  const use = <T>(client: PoolClient, work: (tx: Transaction<Tables>) => Promise<T>) => {
    // From version 0.29 on, Kysely opens a connection with these to cancel a query.
    const control = { options: pool.options, Client: Reflect.get(pool, "Client") };
    // Kysely releases its connection when it is done, but this one stays with the worker until the commit.
    const lent = { query: client.query, release() {} } as PostgresPoolClient;
    const dialect = new PostgresDialect({ pool: { ...control, connect: async () => lent, async end() {} }, cursor });
    const own = new Kysely<Tables>({ dialect, plugins, log });
    return own.connection().execute((connected) => work(transactionOn(connected.getExecutor(), dialect)));
  };
  return fromDriver({
    ...pgDriver(pool, use),
    guarded: (tx, guard) => transactionOn(guardedExecutor(tx.getExecutor(), guard), new PostgresDialect({ pool })),
  });
}

/** Kysely's own way to this object would send BEGIN and COMMIT. */
function transactionOn<Tables>(executor: QueryExecutor, dialect: PostgresDialect): Transaction<Tables> {
  return new Transaction({ executor, dialect, driver: dialect.createDriver(), config: { dialect } });
}

/** Kysely 0.29 has added these methods of a connection. They send no statement of the handler. */
const CANCELLING = ["collectSessionInfo", "cancelQuery", "killSession"];

function guardedExecutor(executor: QueryExecutor, guard: Guard): QueryExecutor {
  const guarded = (connection: DatabaseConnection): DatabaseConnection => ({
    ...Object.fromEntries(CANCELLING.map((name) => [name, Reflect.get(connection, name)?.bind(connection)])),
    executeQuery: (query) => guard.send(query.sql, () => connection.executeQuery(query)),
    streamQuery(query, chunkSize) {
      const refusal = guard.refusal(query.sql);
      if (refusal) throw refusal;
      return connection.streamQuery(query, chunkSize);
    },
  });
  return executor.withConnectionProvider({
    provideConnection: (consumer) => executor.provideConnection((connection) => consumer(guarded(connection))),
  });
}
