import type { Pool, PoolClient, QueryResult } from "pg";
import type { Database, TransactionPlan } from "./database.js";
import { ConnectionLost, TimedOut } from "./errors.js";
import { Guard } from "./guard.js";
import type { Row } from "./sql.js";

export { publish } from "./publish.js";

/** Returns the adapter for node-postgres. Handlers get a client of the pool, which needs `concurrency` connections. */
export function database(pool: Pool): Database<PoolClient> {
  if (typeof pool?.totalCount !== "number") {
    throw new TypeError("expected a Pool of pg, since each running handler needs a connection of its own");
  }
  // Without a listener, an idle connection that the server closes would end the process. The pool replaces it.
  if (pool.listenerCount("error") === 0) pool.on("error", () => {});
  return {
    transaction: async (plan, work) => transaction(await pool.connect(), plan, work),
    async closeIdle() {
      // Not pool.end(): the rest of the service may still use the pool.
      while (pool.idleCount > 0 && !pool.ending) (await pool.connect()).release(true);
    },
  };
}

async function transaction<T>(
  client: PoolClient,
  plan: TransactionPlan,
  work: (tx: PoolClient, rows: Row[]) => Promise<T>,
): Promise<T> {
  // While we have the client, the pool does not listen for its errors.
  let loss: unknown;
  const onError = (error: unknown) => {
    loss ??= error;
  };
  client.on("error", onError);
  const timer = setTimeout(() => client.end().catch(onError), plan.timeout);
  let isReusable = true;
  try {
    const [, first] = (await client.query(`BEGIN; ${plan.first}`)) as unknown as [QueryResult, QueryResult<Row>];
    const guard = new Guard();
    const result = await guard.watch(() => work(guarded(client, guard), first.rows));
    // After a failed statement, PostgreSQL answers COMMIT with ROLLBACK, and without an error.
    if ((await client.query("COMMIT")).command !== "COMMIT") {
      throw new Error("the handler has caught the error of a statement, so the transaction was rolled back");
    }
    return result;
  } catch (error) {
    // A ROLLBACK would have to wait for the statement that the handler is stuck in.
    isReusable = !(error instanceof TimedOut) && (await rollBack(client));
    throw isReusable || error instanceof TimedOut ? error : new ConnectionLost(error, loss);
  } finally {
    clearTimeout(timer);
    client.release(!isReusable);
    client.off("error", onError);
  }
}

function rollBack(client: PoolClient): Promise<boolean> {
  return client.query("ROLLBACK").then(
    () => true,
    () => false,
  );
}

/** Returns the client as a handler sees it. */
function guarded(client: PoolClient, guard: Guard): PoolClient {
  const query = (...args: [string | { text?: string; submit?: unknown }, ...unknown[]]): unknown => {
    const [statement] = args;
    const config = typeof statement === "string" ? { text: statement } : statement;
    const refusal = guard.refusal(config.text ?? "");
    if (!refusal) return Reflect.apply(client.query, client, args);
    // With a cursor or a callback, the caller expects no promise.
    if (config.submit || typeof args.at(-1) === "function") throw refusal;
    return Promise.reject(refusal);
  };
  const refuse = () => {
    throw guard.refuse();
  };
  return new Proxy(client, {
    get: (target, name) =>
      name === "query" ? query : name === "release" || name === "end" ? refuse : Reflect.get(target, name),
  });
}
