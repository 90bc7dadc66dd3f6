import type { Pool, PoolClient } from "pg";
import type { Database } from "./database.js";
import { fromDriver } from "./driver.js";
import { guardedClient, pgDriver } from "./pg-driver.js";

export { publish, publishMany } from "./publish.js";
export { cancel } from "./timers.js";

/** Returns the adapter for node-postgres. Handlers get a client of the pool, which needs `concurrency` connections. */
export function database(pool: Pool): Database<PoolClient> {
  return fromDriver({ ...pgDriver<PoolClient>(pool, (client, work) => work(client)), guarded: guardedClient });
}
