import type { Database } from "./database.js";
import { confined, findEscape } from "./prisma-extensions.js";
import { onPoolOf } from "./prisma-on-pg.js";
import { type Client, guardedTransaction, onOwnTransactions } from "./prisma-transactions.js";

export { publish, publishMany } from "./publish.js";
export { cancel } from "./timers.js";

/** What handlers get: the same as the callback of `prisma.$transaction`. */
export type Transaction<Prisma> = Omit<Prisma, "$connect" | "$disconnect" | "$on" | "$use" | "$extends">;

/** Returns the adapter for a client of Prisma, whose pool needs `concurrency` connections. */
export function database<Prisma extends Client>(prisma: Prisma): Database<Transaction<Prisma>> {
  if (typeof prisma?.$transaction !== "function") throw new TypeError("expected a PrismaClient");
  const client = confined(prisma);
  let current: { database: Database<Transaction<Prisma>>; isOutdated?(): boolean } | undefined;
  return {
    async transaction(plan, work) {
      if (!current || current.isOutdated?.())
        current = (await onPoolOf(client)) ?? { database: onOwnTransactions(client) };
      return current.database.transaction(plan, work);
    },
    check: () => findEscape(prisma),
    poolUsage: () => current?.database.poolUsage?.(),
    guarded: guardedTransaction,
    closeIdle: async () => current?.database.closeIdle?.(),
  };
}
