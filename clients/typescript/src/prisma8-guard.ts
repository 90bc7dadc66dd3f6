/**
 * The transaction of Prisma 8 as a handler sees it. For the guard, a whole operation counts as one statement: middleware
 * can delay its statements, and a late one never sends any.
 */

import { isPromise } from "node:util/types";
import type { Guard } from "./guard.js";

interface Transaction {
  orm: object;
  toSql(plan: unknown): { sql: string };
  query(plan: unknown, options: unknown): unknown;
  execute(plan: unknown, options: unknown): unknown;
  transaction(work: (inner: object) => unknown): unknown;
}

export function guardedTransaction(given: object, guard: Guard): object {
  const tx = given as Transaction;
  const sending = (method: "query" | "execute") => (plan: { ast?: { kind: string } }, options: unknown) =>
    guardedCall(() => tx[method](plan, options), guard, plan.ast?.kind === "raw-query" ? tx.toSql(plan).sql : "");
  return Object.assign(Object.create(tx), {
    orm: guardedObject(tx.orm, guard),
    query: sending("query"),
    execute: sending("execute"),
    transaction: (work: (inner: object) => unknown) =>
      guardedCall(() => tx.transaction((inner) => work(guardedTransaction(inner, guard))), guard),
  });
}

/** A call starts an operation if it returns a promise. Otherwise it returns a builder, or rows that are not read yet. */
function guardedCall(call: () => unknown, guard: Guard, sql = ""): unknown {
  const refusal = guard.refusal(sql);
  if (refusal) return refused(refusal);
  const result = call();
  return isPromise(result) ? guard.send(sql, () => result) : guardedObject(result, guard);
}

function guardedObject(object: unknown, guard: Guard): unknown {
  // A proxy may not replace the members of a frozen object. Those are data, such as plans.
  if (typeof object !== "object" || object === null || Object.isFrozen(object)) return object;
  return new Proxy(object, {
    get(target, name) {
      const member = Reflect.get(target, name);
      if (typeof member !== "function" || name === "constructor") return guardedObject(member, guard);
      // `await` ignores what `then` returns, so a refusal has to reach its callback.
      const refusal = name === "then" && guard.refusal("");
      if (refusal) return refused(refusal).then;
      return (...args: unknown[]) => guardedCall(() => member.apply(target, args), guard);
    },
  });
}

/** Returns a rejected promise on which a chain of calls can go on, as in `where(…).all()`. */
function refused(error: Error): Promise<never> {
  return new Proxy(Promise.reject(error), {
    get: (promise, name, chain) => Reflect.get(promise, name)?.bind?.(promise) ?? (() => chain),
  });
}
