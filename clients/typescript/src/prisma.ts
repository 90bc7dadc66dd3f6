import type { Database } from "./database.js";
import { confined, findEscape } from "./prisma-extensions.js";
import { onPoolOf } from "./prisma-on-pg.js";
import { type Client, guardedTransaction, onOwnTransactions } from "./prisma-transactions.js";
import { onPrisma8, type Prisma8, type Prisma8Transaction } from "./prisma8.js";

export type { Prisma8Transaction } from "./prisma8.js";
export { publish, publishMany } from "./publish.js";
export { cancel } from "./timers.js";

/** What handlers get: the same as the callback of `prisma.$transaction`. For Prisma 8, see `Prisma8Transaction`. */
export type Transaction<Prisma> = Omit<Prisma, "$connect" | "$disconnect" | "$on" | "$use" | "$extends">;

/** Returns the adapter for a client of Prisma, whose pool needs `concurrency` connections. */
export function database<Db extends Prisma8>(db: Db): Database<Prisma8Transaction<Db>>;
export function database<Prisma extends Client>(prisma: Prisma): Database<Transaction<Prisma>>;
export function database(client: Partial<Client & Prisma8>): Database<object> {
  if (typeof client?.$transaction === "function") return onPrismaClient(client as Client);
  if (typeof client?.runtime === "function") return onPrisma8(client as Prisma8);
  throw new TypeError('expected a PrismaClient, or for Prisma 8 a client of "@prisma/orm-postgres/runtime"');
}

function onPrismaClient<Prisma extends Client>(prisma: Prisma): Database<Transaction<Prisma>> {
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
