import type { Database } from "./database.js";
import { Guard } from "./guard.js";
import type { Row } from "./sql.js";

export { publish } from "./publish.js";

/** What the adapter uses of a generated client, with or without extensions. */
interface Client {
  $transaction(work: never, options: { maxWait: number; timeout: number }): Promise<unknown>;
  $queryRawUnsafe(sql: string): PromiseLike<unknown>;
}

/** What handlers get: the same as the callback of `prisma.$transaction`. */
export type Transaction<Prisma> = Omit<Prisma, "$connect" | "$disconnect" | "$on" | "$use" | "$extends">;

/** Returns the adapter for a client of Prisma, whose pool needs `concurrency` connections. */
export function database<Prisma extends Client>(prisma: Prisma): Database<Transaction<Prisma>> {
  if (typeof prisma?.$transaction !== "function") throw new TypeError("expected a PrismaClient");
  return {
    transaction({ first, timeout }, work) {
      const run = async (tx: Prisma) => {
        const rows = (await tx.$queryRawUnsafe(first)) as Row[];
        const guard = new Guard();
        return guard.watch(() => work(guarded(tx, guard), rows));
      };
      // By default, Prisma waits 2 s for a connection, and ends a transaction after 5 s.
      return prisma.$transaction(run as never, { maxWait: timeout, timeout }) as ReturnType<typeof work>;
    },
  };
}

const RAW_METHODS = new Set<unknown>(["$executeRaw", "$executeRawUnsafe", "$queryRaw", "$queryRawUnsafe"]);

/** The first argument of those methods: a text, a template, or a `Prisma.sql`. */
type Statement = string | readonly string[] | { strings: readonly string[] };

/** Returns the transaction as a handler sees it. Only raw statements can end it. */
function guarded<Tx extends object>(tx: Tx, guard: Guard): Tx {
  return new Proxy(tx, {
    get(target, name) {
      const member = Reflect.get(target, name) as (...args: unknown[]) => unknown;
      if (RAW_METHODS.has(name)) {
        return (statement: Statement, ...values: unknown[]) => {
          const refusal = guard.refusal(textOf(statement));
          return refusal ? Promise.reject(refusal) : member.call(target, statement, ...values);
        };
      }
      if (name === "$transaction" && member) {
        return (work: unknown, ...options: unknown[]) => {
          const nested = typeof work === "function" ? (inner: Tx) => work(guarded(inner, guard)) : work;
          return member.call(target, nested, ...options);
        };
      }
      return member;
    },
  });
}

function textOf(statement: Statement): string {
  if (typeof statement === "string") return statement;
  return ("strings" in statement ? statement.strings : statement).join("?");
}
