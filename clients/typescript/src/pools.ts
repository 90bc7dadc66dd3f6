/** Notices that a pool is too small for the running workers of this process that use it. */

import type { Database } from "./database.js";

export interface PoolUser {
  name: string;
  concurrency: number;
  database: Pick<Database<never>, "poolUsage">;
}

const running = new Set<PoolUser>();

/** Counts the worker as a user of its pool until it stops. Returns a warning if the pool is too small now. */
export function joinPool(worker: PoolUser, stop: AbortSignal): string | undefined {
  const usage = worker.database.poolUsage?.();
  if (!usage || stop.aborted) return undefined;
  running.add(worker);
  stop.addEventListener("abort", () => running.delete(worker));

  const users = [...running].filter(
    ({ database }) => database === worker.database || (usage.pool && database.poolUsage?.()?.pool === usage.pool),
  );
  const concurrency = users.reduce((sum, user) => sum + user.concurrency, 0);
  if (concurrency <= usage.size) return undefined;
  const together = users.length > 1 ? ` for ${users.map(({ name }) => name).join(", ")} together` : "";
  return `the pool has ${usage.size} connections, but concurrency is ${concurrency}${together}: enlarge the pool`;
}
