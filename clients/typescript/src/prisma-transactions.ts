/** The adapter for clients of Prisma whose connections we cannot reach, such as those with the engine in Rust. */

import type { Database } from "./database.js";
import { explainAborted } from "./driver.js";
import { SQLSTATE, sqlstate } from "./errors.js";
import { Guard } from "./guard.js";
import type { Row } from "./sql.js";

/** What the adapter uses of a generated client, with or without extensions. */
export interface Client {
  $transaction(work: never, options: { maxWait: number; timeout: number }): Promise<unknown>;
  $queryRawUnsafe(sql: string): PromiseLike<unknown>;
}

export function onOwnTransactions<Tx extends object>(prisma: Client): Database<Tx> {
  return {
    transaction({ first, timeout }, work) {
      const run = async (tx: Tx & Client) => {
        const [rows, guard] = [await begin(tx, first), new Guard()];
        let last: string | undefined;
        const beforeCommit = (sql: string) => {
          last = sql;
        };
        const result = await guard.watch(() => work(guardedTransaction(tx, guard), rows, beforeCommit));
        // Prisma does not notice that PostgreSQL answers COMMIT with ROLLBACK after a failed statement.
        await tx.$queryRawUnsafe(last ?? "SELECT 1").then(undefined, explainAborted);
        return result;
      };
      // By default, Prisma waits 2 s for a connection, and ends a transaction after 5 s.
      return prisma.$transaction(run as never, { maxWait: timeout, timeout }) as ReturnType<typeof work>;
    },
  };
}

async function begin(tx: Client, first: string): Promise<Row[]> {
  try {
    return (await tx.$queryRawUnsafe(first)) as Row[];
  } catch (error) {
    if (sqlstate(error) !== SQLSTATE.claimedByAnother) await discard(tx).catch(() => {});
    throw error;
  }
}

/** Prisma drops a connection only if it is broken. So we let the server end it. */
async function discard(tx: Client): Promise<void> {
  await tx.$queryRawUnsafe("ROLLBACK");
  await tx.$queryRawUnsafe("SELECT pg_terminate_backend(pg_backend_pid())");
}

type Method = (...args: unknown[]) => unknown;

/** The first argument of a raw query: a text, a template, or a `Prisma.sql`. */
type Statement = string | readonly string[] | { strings?: readonly string[] };

const RAW_METHOD = /^\$(?:execute|query)Raw/;
const MODEL_METHOD = /^(?:find|create|update|upsert|delete|count|aggregate|groupBy)/;

/** Returns the transaction as a handler sees it. For the guard, a whole operation counts as one statement. */
export function guardedTransaction<Tx extends object>(tx: Tx, guard: Guard): Tx {
  return replacingMembers(keepingBatches(tx), (name, member) => {
    if (typeof member !== "function") return isModel(member) ? guardedModel(member, guard) : member;
    if (RAW_METHOD.test(name)) {
      return (statement: Statement, ...values: unknown[]) =>
        guardedOperation(member.call(tx, statement, ...values), textOf(statement), guard);
    }
    if (name !== "$transaction") return member;
    return (work: unknown, ...options: unknown[]) => {
      const nested = typeof work === "function" ? (inner: Tx) => work(guardedTransaction(inner, guard)) : work;
      return guard.send("", () => member.call(tx, nested, ...options));
    };
  });
}

/** Prisma would run `tx.$transaction([…])` on another connection, and commit it there. This runs it in a savepoint. */
function keepingBatches<Tx extends object>(tx: Tx): Tx {
  return replacingMembers(tx, (name, member) => {
    if (name !== "$transaction" || typeof member !== "function") return member;
    return (work: PromiseLike<unknown>[] | ((inner: Tx) => unknown), ...options: unknown[]) => {
      const nested = (inner: Tx) => (Array.isArray(work) ? inOrder(work) : work(keepingBatches(inner)));
      return member.call(tx, nested, ...options);
    };
  });
}

async function inOrder(operations: PromiseLike<unknown>[]): Promise<unknown[]> {
  const results = [];
  for (const operation of operations) results.push(await operation);
  return results;
}

export function isModel(member: unknown): member is { findMany(args: object): PromiseLike<unknown> } {
  return typeof (member as { findMany?: unknown } | undefined)?.findMany === "function";
}

function guardedModel(model: object, guard: Guard): object {
  return replacingMembers(model, (name, member) => {
    if (typeof member !== "function" || !MODEL_METHOD.test(name)) return member;
    return (...args: unknown[]) => guardedOperation(member.apply(model, args), "", guard);
  });
}

/** An operation of Prisma starts only when somebody waits for it. */
function guardedOperation(operation: PromiseLike<unknown>, sql: string, guard: Guard): object {
  if (typeof operation?.then !== "function") return operation;
  let result: Promise<unknown> | undefined;
  return replacingMembers(operation, (name, member) => {
    if (name !== "then" && name !== "catch" && name !== "finally") return member;
    return (...callbacks: unknown[]) => {
      result ??= guard.send(sql, () => operation);
      return (result[name] as Method).apply(result, callbacks);
    };
  });
}

function replacingMembers<T extends object>(object: T, replace: (name: string, member: unknown) => unknown): T {
  return new Proxy(object, { get: (target, name) => replace(String(name), Reflect.get(target, name)) });
}

function textOf(statement: Statement): string {
  if (typeof statement === "string") return statement;
  return (Array.isArray(statement) ? statement : ((statement as { strings?: string[] }).strings ?? [])).join("?");
}
