/** Runs a statement with whichever of the three libraries the caller uses. */

export type Row = Record<string, unknown>;

/** A client of pg, a transaction of Drizzle or of Prisma, or anything else with a method `query` like that of pg. */
export type Queryable = PgQueryable | DrizzleQueryable | PrismaQueryable;

interface PgQueryable {
  query(sql: string, values: (string | null)[]): Promise<{ rows: Row[] }>;
}

interface DrizzleQueryable {
  execute(statement: never): PromiseLike<unknown>;
}

interface PrismaQueryable {
  $queryRawUnsafe(sql: string, ...values: (string | null)[]): PromiseLike<unknown>;
}

/** Runs `sql` with text values for `$1`, `$2` and so on. Text is what all drivers pass on unchanged. */
export async function query(tx: Queryable, sql: string, values: (string | null)[]): Promise<Row[]> {
  if (has<PrismaQueryable>(tx, "$queryRawUnsafe")) return (await tx.$queryRawUnsafe(sql, ...values)) as Row[];
  if (has<PgQueryable>(tx, "query")) return (await tx.query(sql, values)).rows;
  if (has<DrizzleQueryable>(tx, "execute")) return queryDrizzle(tx, sql, values);
  throw new TypeError("expected a transaction of pg, Drizzle or Prisma as the first argument");
}

function has<T>(value: unknown, method: keyof T): value is T {
  return typeof (value as T | undefined)?.[method] === "function";
}

let drizzle: typeof import("drizzle-orm") | undefined;

async function queryDrizzle(tx: DrizzleQueryable, text: string, values: (string | null)[]): Promise<Row[]> {
  drizzle ??= await import("drizzle-orm");
  const { sql } = drizzle;
  const parts = text.split(/\$(\d+)/).map((part, n) => (n % 2 ? sql.param(values[Number(part) - 1]) : sql.raw(part)));
  const result = (await tx.execute(sql.join(parts) as never)) as Row[] | { rows: Row[] };
  // That depends on the driver beneath Drizzle.
  return Array.isArray(result) ? result : result.rows;
}

/** Returns a string constant of SQL. It means the same with each setting of `standard_conforming_strings`. */
export function literal(text: string): string {
  return `E'${text.replace(/['\\]/g, "$&$&")}'`;
}
