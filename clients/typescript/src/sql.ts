/** Runs a statement with whichever library the caller uses. It imports none of them. */

export type Row = Record<string, unknown>;

/** Text is what all drivers pass on unchanged. */
type Values = (string | null)[];

/** A transaction of one of the libraries, or anything else with a method `query` like that of pg. */
export type Queryable =
  | PgQueryable
  | DrizzleQueryable
  | PrismaQueryable
  | Prisma8Queryable
  | KyselyQueryable
  | KnexQueryable
  | PostgresJsQueryable;

interface PgQueryable {
  query(sql: string, values: Values): Promise<{ rows: Row[] }>;
}

interface DrizzleQueryable {
  execute(statement: never): PromiseLike<unknown>;
}

interface PrismaQueryable {
  $queryRawUnsafe(sql: string, ...values: Values): PromiseLike<unknown>;
}

interface Prisma8Queryable {
  raw: { sql(strings: never): { affectedCount(): { build(): object } } };
  query(plan: never): PromiseLike<unknown>;
}

interface KyselyQueryable {
  readonly isTransaction: boolean;
  executeQuery(query: never): PromiseLike<unknown>;
}

interface KnexQueryable {
  isTransaction?: boolean;
  client: unknown;
  raw(sql: string, values: Values): PromiseLike<unknown>;
}

interface PostgresJsQueryable {
  unsafe(sql: string, values: Values): PromiseLike<unknown>;
}

/** The way to send statements through one object of a library. */
export interface Sender {
  /** Starts `sql`, with values for `$1`, `$2` and so on. The result is the rows, or an object with `rows`. */
  send(sql: string, values: Values): PromiseLike<unknown>;
  /** Whether a statement would commit by itself. It is false if the library does not tell. */
  isOutsideTransaction: boolean;
}

/**
 * Each function recognises the objects of one library. The first that does decides. pg comes early, because a user's
 * own object with `query` can also have a method such as `unsafe` or `executeQuery`, with another meaning.
 */
const LIBRARIES: ((tx: unknown) => Sender | undefined)[] = [prisma, prisma8, pg, drizzle, kysely, knex, postgresJs];

export function findSender(tx: unknown): Sender | undefined {
  for (const recognise of LIBRARIES) {
    const sender = recognise(tx);
    if (sender) return sender;
  }
  return undefined;
}

export function senderOf(tx: unknown): Sender {
  const sender = findSender(tx);
  if (sender) return sender;
  throw new TypeError("expected a transaction of your database library as the first argument");
}

/** Runs a statement. The library has it before this function returns, so that a later COMMIT cannot overtake it. */
export function query(sender: Sender, sql: string, values: Values = []): Promise<Row[]> {
  // Some libraries start a statement only when `then` is called, and `await` would call it later.
  const rows = sender.send(sql, values).then((result) => (result as { rows?: Row[] } | undefined)?.rows ?? result);
  return Promise.resolve(rows as PromiseLike<Row[]>);
}

function prisma(tx: unknown): Sender | undefined {
  if (!has<PrismaQueryable>(tx, "$queryRawUnsafe")) return undefined;
  return { send: (sql, values) => tx.$queryRawUnsafe(sql, ...values), isOutsideTransaction: has(tx, "$connect") };
}

function prisma8(tx: unknown): Sender | undefined {
  if (!has<Prisma8Queryable>(tx, "toSql") || !has(tx.raw, "sql")) return undefined;
  // Prisma sends the `sql` of a plan as it is. If the plan declares no columns, it returns them all as text.
  const plan = (sql: string, params: Values) => ({
    ...tx.raw
      .sql([sql] as never)
      .affectedCount()
      .build(),
    sql,
    params,
  });
  return { send: (sql, values) => tx.query(plan(sql, values) as never), isOutsideTransaction: !("invalidated" in tx) };
}

/** `execute` takes only objects of Drizzle's own classes, and loading those would need an `await`. */
interface DrizzleSession {
  client?: unknown;
  prepareQuery(query: { sql: string; params: Values }): { execute(): PromiseLike<unknown> };
}

function drizzle(tx: unknown): Sender | undefined {
  const session = (tx as { _?: { session?: unknown } } | undefined)?._?.session;
  if (!has<DrizzleSession>(session, "prepareQuery")) return undefined;
  return {
    send: (sql, params) => session.prepareQuery({ sql, params }).execute(),
    isOutsideTransaction: !has(tx, "rollback") && (findSender(session.client)?.isOutsideTransaction ?? false),
  };
}

function kysely(tx: unknown): Sender | undefined {
  if (!has<KyselyQueryable>(tx, "executeQuery")) return undefined;
  // This is what Kysely's `CompiledQuery.raw` returns.
  const compiled = (sql: string, parameters: Values) => {
    const query = { kind: "RawNode", sqlFragments: [sql], parameters: [] };
    return { sql, parameters, query, queryId: { queryId: "waljet" } };
  };
  return {
    send: (sql, values) => tx.executeQuery(compiled(sql, values) as never),
    isOutsideTransaction: !tx.isTransaction,
  };
}

interface KnexTransactionClient {
  acquireConnection(): Promise<unknown>;
  query(connection: unknown, query: { sql: string; bindings: Values }): Promise<{ response: unknown }>;
}

function knex(tx: unknown): Sender | undefined {
  if (!has<KnexQueryable>(tx, "raw") || !has(tx, "queryBuilder")) return undefined;
  const client = tx.client as KnexTransactionClient;
  const send = async (text: string, values: Values) => {
    // Knex takes each question mark for the next value, unless a backslash is before it.
    const sql = text.replaceAll("?", "\\?").replace(/\$\d+/g, "?");
    const bindings = Array.from(text.matchAll(/\$(\d+)/g), ([, n]) => values[Number(n) - 1] ?? null);
    if (!tx.isTransaction) return tx.raw(sql, bindings);
    // `raw` takes so many steps that the COMMIT of a callback which does not await us would come first.
    return (await client.query(await client.acquireConnection(), { sql, bindings })).response;
  };
  return { send, isOutsideTransaction: !tx.isTransaction };
}

function postgresJs(tx: unknown): Sender | undefined {
  if (!has<PostgresJsQueryable>(tx, "unsafe")) return undefined;
  // A pool with one connection may be in a transaction that a plain BEGIN has opened.
  const isPool = has(tx, "listen") && (tx as { options?: { max?: number } }).options?.max !== 1;
  return { send: (sql, values) => tx.unsafe(sql, values), isOutsideTransaction: isPool };
}

interface PgState {
  totalCount?: number;
  /** While a statement runs, the status is out of date: that statement can be BEGIN. */
  readyForQuery?: boolean;
  /** Older versions of pg do not have it. */
  getTransactionStatus?(): string | null;
}

function pg(tx: unknown): Sender | undefined {
  if (!has<PgQueryable & PgState>(tx, "query")) return undefined;
  const isIdleClient = tx.readyForQuery === true && tx.getTransactionStatus?.() === "I";
  return {
    send: (sql, values) => tx.query(sql, values),
    isOutsideTransaction: typeof tx.totalCount === "number" || isIdleClient,
  };
}

function has<T = unknown>(value: unknown, method: string): value is T {
  return typeof (value as Record<string, unknown> | undefined)?.[method] === "function";
}

/** Returns a string constant of SQL. It means the same with each setting of `standard_conforming_strings`. */
export function literal(text: string): string {
  return `E'${text.replace(/['\\]/g, "$&$&")}'`;
}
