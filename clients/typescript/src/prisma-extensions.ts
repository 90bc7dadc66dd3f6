/**
 * Finds extensions of a Prisma client that move an operation out of its transaction, as the usual one for row security
 * does. Such an operation commits by itself, and again at each attempt.
 */

import { type Client, isModel } from "./prisma-transactions.js";

/** What an extension of queries gets. The extension that was added last sees what the others have made of it. */
interface Operation {
  model?: string;
  operation: string;
  args: unknown;
  query(args: unknown): unknown;
  __internalParams?: { transaction?: { kind: string } };
}

interface Extensible {
  $extends(extension: { query: { $allOperations(operation: Operation): Promise<unknown> } }): Client;
  /** An extended client lacks it. */
  $on?: unknown;
  /** An extended client throws if its own keys are listed. */
  _runtimeDataModel?: { models: object };
}

function isExtended(prisma: Client): prisma is Client & Extensible {
  const { $on, $extends } = prisma as Partial<Extensible>;
  return !$on && typeof $extends === "function";
}

function hasEscaped({ __internalParams }: Operation): boolean {
  return __internalParams !== undefined && __internalParams.transaction?.kind !== "itx";
}

function refusal(operation: string): string {
  return (
    `an extension of the Prisma client runs ${operation} outside of the handler's transaction, so an event could be ` +
    "lost or take effect twice\nhint: give database() the client without that extension. For row security, call " +
    "set_config through tx in worker.around(), as docs/workers/frameworks/prisma.md shows"
  );
}

/** Returns a client that refuses each operation which has left its transaction. */
export function confined(prisma: Client): Client {
  if (!isExtended(prisma)) return prisma;
  const $allOperations = async (operation: Operation) => {
    if (hasEscaped(operation)) throw new Error(refusal(`${operation.model ?? "tx"}.${operation.operation}`));
    return operation.query(operation.args);
  };
  return prisma.$extends({ query: { $allOperations } });
}

/**
 * Tries a raw query and a read of each model, and returns the reason to refuse the client if one of them escapes. It
 * tries no writes, because an extension could carry them out. `confined` refuses those when a handler makes them.
 */
export async function findEscape(prisma: Client): Promise<string | undefined> {
  if (!isExtended(prisma)) return undefined;
  let arrived: Operation | undefined;
  const $allOperations = async (operation: Operation) => {
    arrived = operation;
    throw new Error("waljet has only tested whether this operation stays in its transaction");
  };
  const escapes = async (start: () => PromiseLike<unknown>) => {
    arrived = undefined;
    const [{ status }] = await Promise.allSettled([start()]);
    // If it has a result although it has not come to us, another client has run it.
    return arrived ? hasEscaped(arrived) : status === "fulfilled";
  };
  const tryAll = async (tx: Client & Record<string, unknown>) => {
    if (await escapes(() => tx.$queryRawUnsafe("SELECT 1"))) return refusal("raw queries");
    for (const name of Object.keys(prisma._runtimeDataModel?.models ?? {})) {
      const model = tx[name];
      if (isModel(model) && (await escapes(() => model.findMany({ take: 0 })))) return refusal(`${name}.findMany`);
    }
    return undefined;
  };
  const limits = { maxWait: 10_000, timeout: 10_000 };
  return prisma.$extends({ query: { $allOperations } }).$transaction(tryAll as never, limits) as Promise<
    string | undefined
  >;
}
