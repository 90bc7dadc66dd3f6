/** The connections of node-postgres. The adapters for pg, Drizzle and Prisma all send their statements through them. */

import type { ClientBase, Pool, PoolClient, QueryResult } from "pg";
import type { GiveUpSignal } from "./database.js";
import type { Connection, Driver } from "./driver.js";
import type { Guard } from "./guard.js";
import type { Row } from "./sql.js";

/** Calls `work` with the object that a handler gets. `client` sends its statements through the guard. */
export type UseClient<Tx> = <T>(client: PoolClient, work: (tx: Tx) => Promise<T>, guard: Guard) => Promise<T>;

/** Returns the driver for a pool of pg. */
export function pgDriver<Tx>(pool: Pool, use: UseClient<Tx>): Required<Omit<Driver<Tx>, "check" | "guarded">> {
  if (typeof pool?.totalCount !== "number") {
    throw new TypeError("expected a Pool of pg, since each running handler needs a connection of its own");
  }
  // Without a listener, an idle connection that the server closes would end the process. The pool replaces it.
  if (pool.listenerCount("error") === 0) pool.on("error", () => {});
  const lend = (client: PoolClient) => pgConnection(client, (isBroken) => client.release(isBroken), use);
  return {
    async connect(signal) {
      // An idle client comes at once, so there is no connection to watch.
      return lend(await (pool.idleCount > pool.waitingCount ? pool.connect() : awaitClient(pool, signal)));
    },
    poolUsage: () => ({ size: pool.options.max, inUse: pool.totalCount - pool.idleCount, pool }),
    async closeIdle() {
      // Not pool.end(): the rest of the service may still use the pool.
      while (pool.idleCount > pool.waitingCount && !pool.ending) (await pool.connect()).release(true);
    },
    async discardIdle() {
      while (pool.idleCount > pool.waitingCount && !pool.ending) lend(await pool.connect()).destroy();
    },
  };
}

/** pg has no public way to end a connection without the server's help, or to find one that is being opened. */
interface ClientInternals {
  _connecting?: boolean;
  connection?: { stream: { destroy(): void } };
}

const clientsOf = (pool: Pool) => (pool as { _clients?: ClientInternals[] })._clients ?? [];

/** Without `connectionTimeoutMillis`, a connection that hangs while it is being opened keeps its place for ever. */
async function awaitClient(pool: Pool, signal: GiveUpSignal): Promise<PoolClient> {
  const countBefore = pool.totalCount;
  const taken = pool.connect();
  // If the request has to wait for a place, we cannot know which client the pool opens for it. But one that is being
  // opened during our whole wait hangs. A younger one may be the service's own, and is left to the next request.
  const suspects =
    pool.totalCount > countBefore ? clientsOf(pool).slice(-1) : clientsOf(pool).filter((client) => client._connecting);
  const destroyOpening = () => {
    for (const client of suspects) if (client._connecting) client.connection?.stream.destroy();
  };
  signal.addEventListener("abort", destroyOpening);
  try {
    return await taken;
  } finally {
    signal.removeEventListener("abort", destroyOpening);
  }
}

/** Returns the connection for a client of any pool. `giveBack` returns the client, or removes it from that pool. */
export function pgConnection<Tx>(
  client: PoolClient,
  giveBack: (isBroken: boolean) => void,
  use: UseClient<Tx>,
): Connection<Tx> {
  // While we have the client, the pool does not listen for its errors.
  let loss: unknown;
  const onError = (error: unknown) => {
    loss ??= error;
  };
  client.on("error", onError);
  const cut = () => (client as ClientInternals).connection?.stream.destroy();
  return {
    query: (sql) => client.query(sql).then(lastRows),
    use: (guard, work) => use(guardedClient(client, guard), work, guard),
    release() {
      giveBack(false);
      client.off("error", onError);
    },
    destroy() {
      giveBack(true);
      cut();
    },
    cut,
    loss: () => loss,
  };
}

function lastRows(results: QueryResult<Row> | QueryResult<Row>[]): Row[] {
  return (Array.isArray(results) ? results.at(-1) : results)?.rows ?? [];
}

type Callback = (error: unknown, result?: unknown) => void;
type QueryConfig = { text?: string; submit?: unknown; callback?: Callback };

/** Resolves when the client has finished with a cursor or a stream. It then calls one of these two methods. */
function endOf(stream: object): Promise<void> {
  return new Promise((resolve) => {
    for (const name of ["handleReadyForQuery", "handleError"]) {
      const method = Reflect.get(stream, name);
      Reflect.set(stream, name, (...args: unknown[]) => {
        resolve();
        return Reflect.apply(method, stream, args);
      });
    }
  });
}

/** Returns the client as a handler sees it. */
export function guardedClient<Client extends ClientBase>(client: Client, guard: Guard): Client {
  const query = (...args: [string | QueryConfig, ...unknown[]]): unknown => {
    const send = (): Promise<unknown> => Reflect.apply(client.query, client, args);
    const statement = args[0];
    const config = typeof statement === "string" ? { text: statement } : statement;
    const sql = config.text ?? "";
    if (config.submit) {
      // A cursor or a stream has no promise.
      const refusal = guard.refusal(sql);
      if (refusal) throw refusal;
      const stream = send();
      guard.waitFor(endOf(config));
      return stream;
    }
    const callback = typeof args.at(-1) === "function" ? (args.pop() as Callback) : config.callback;
    if (!callback) return guard.send(sql, send);
    args[0] = { ...config, text: sql, callback: undefined };
    return void guard.send(sql, send).then((answer) => callback(null, answer), callback);
  };
  const refuse = () => {
    throw guard.refuse();
  };
  return new Proxy(client, {
    get: (target, name) =>
      name === "query" ? query : name === "release" || name === "end" ? refuse : Reflect.get(target, name),
  });
}
