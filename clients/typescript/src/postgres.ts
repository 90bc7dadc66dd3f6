import type { Sql, TransactionSql } from "postgres";
import type { Database } from "./database.js";
import { fromDriver } from "./driver.js";
import { PostgresJsConnection } from "./postgres-connection.js";
import { guardedSql } from "./postgres-transaction.js";

export { publish, publishMany } from "./publish.js";
export { cancel } from "./timers.js";

/**
 * Returns the adapter for Postgres.js. Handlers get the same as the callback of `sql.begin`.
 *
 * It opens a connection for each running handler, with the options of `sql`. It does not use the pool of `sql`, because
 * Postgres.js has no way to close one connection of a pool. `sql.end()` also closes the idle ones of them.
 */
export function database<Types extends Record<string, unknown>>(sql: Sql<Types>): Database<TransactionSql<Types>> {
  if (typeof sql?.reserve !== "function")
    throw new TypeError("expected what postgres() returns, in version 3.4 or later");
  const idle = new Set<PostgresJsConnection<Types>>();
  const closeIdle = async () => {
    for (const connection of idle) connection.destroy();
  };
  // Otherwise our connections would keep a process alive that has run handlers with `waljet/testing`.
  const { end } = sql;
  sql.end = (options) => closeIdle().then(() => end(options));
  return fromDriver({
    async connect(signal) {
      // The newest one is taken, so that the others can reach their `idle_timeout`.
      const connection = [...idle].at(-1);
      if (!connection) return PostgresJsConnection.open(sql.options, idle, signal);
      await connection.reserve(signal);
      return connection;
    },
    guarded: (tx, guard) => guardedSql(tx, guard),
    closeIdle,
  });
}
