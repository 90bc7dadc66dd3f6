/** The `sql` of Postgres.js as a handler sees it. */

import { readFileSync } from "node:fs";
import type { ReservedSql, TransactionSql } from "postgres";
import type { Guard } from "./guard.js";

/** A statement of Postgres.js. It calls its `handler` when it is awaited, and never if it is a part of another one. */
export interface Query extends Promise<unknown> {
  strings: readonly string[];
  args: readonly unknown[];
  /** The statements of `sql.batch`. */
  parts?: readonly Query[];
  cursorFn?: unknown;
  handler(query: Query): void;
  reject(error: unknown): void;
}

/** Either calls `send`, or rejects the statement. */
export type Route = (query: Query, send: () => void) => void;

type Method = (...args: unknown[]) => unknown;

/** With these members, a handler would end the transaction or give the connection away. */
const REFUSED = new Set<unknown>([
  "rollback",
  "prepare",
  "release",
  "end",
  "close",
  Symbol.dispose,
  Symbol.asyncDispose,
]);

/** Returns a transaction whose statements pass the guard, and then `route`. */
export function guardedSql<Types extends Record<string, unknown>>(
  sql: ReservedSql<Types> | TransactionSql<Types>,
  guard: Guard,
  route: Route = (_, send) => send(),
): TransactionSql<Types> {
  const throughGuard: Route = (query, send) => {
    if (query.cursorFn) {
      // The promise of a cursor may never be settled.
      const refusal = guard.refusal(textOf(query));
      return refusal ? query.reject(refusal) : route(query, send);
    }
    const run = () => {
      route(query, send);
      return settled(query);
    };
    guard.send(textOf(query), run).catch((refusal) => query.reject(refusal));
  };
  const guarded =
    (method: Method) =>
    (...args: unknown[]) =>
      intercept(method(...args), throughGuard);
  const unsafe = guarded(sql.unsafe as Method);
  const refuse = () => {
    throw guard.refuse();
  };

  let savepoints = 0;
  async function savepoint(...args: unknown[]): Promise<unknown> {
    const [name, work] = [`waljet_${++savepoints}`, args.at(-1) as Method];
    await unsafe(`SAVEPOINT ${name}`);
    try {
      const result = work(tx);
      const value = await (Array.isArray(result) ? Promise.all(result) : result);
      // This fails if `work` has caught the error of a statement.
      await unsafe(`RELEASE ${name}`);
      return value;
    } catch (error) {
      await unsafe(`ROLLBACK TO ${name}`);
      throw error;
    }
  }

  const members: Record<PropertyKey, unknown> = {
    unsafe,
    savepoint,
    begin: savepoint,
    // The guard has to see the text.
    file: (path: string, ...others: unknown[]) => unsafe(readFileSync(path, "utf8"), ...others),
    // Postgres.js would send it through the pool, outside of the transaction.
    notify: async (channel: string, payload: unknown) => unsafe("SELECT pg_notify($1, $2)", [channel, String(payload)]),
  };
  const tx = new Proxy(sql, {
    apply: (_target, _this, args) => guarded(sql as Method)(...args),
    get(target, name) {
      if (REFUSED.has(name)) return refuse;
      if (Object.hasOwn(members, name)) return members[name];
      const member = Reflect.get(target, name);
      return name === "batch" && member ? guarded(member) : member;
    },
  });
  return tx as TransactionSql<Types>;
}

/** Makes a statement take this route when it is run. Other values, such as identifiers, stay as they are. */
export function intercept<T>(value: T, route: Route): T {
  if (!isQuery(value)) return value;
  // The guard has to learn of the statement's end before the handler does, so it begins to wait first.
  void settled(value);
  const { handler } = value;
  // Postgres.js keeps some of its settings as members of that function.
  value.handler = Object.assign((query: Query) => route(query, () => handler(query)), handler);
  return value;
}

const endings = new WeakMap<Query, Promise<unknown>>();

/** Resolves when the statement has ended in any way. Unlike the statement's own `then`, it does not start it. */
export function settled(query: Query): Promise<unknown> {
  const ending = endings.get(query) ?? Promise.prototype.then.call(query, undefined, () => {});
  endings.set(query, ending);
  return ending;
}

function isQuery(value: unknown): value is Query {
  return value instanceof Promise && "handler" in value;
}

/** Returns the text of a statement with that of its fragments. */
function textOf({ strings, args, parts }: Query): string {
  if (parts) return parts.map(textOf).join(";");
  const fragment = (arg: unknown): string =>
    isQuery(arg) ? textOf(arg) : Array.isArray(arg) && isQuery(arg[0]) ? arg.map(fragment).join(" ") : "?";
  return strings.map((text, n) => (n === 0 ? text : fragment(args[n - 1]) + text)).join("");
}
