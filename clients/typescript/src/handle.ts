/** Runs a worker's handlers in a test. */

import { AsyncResource } from "node:async_hooks";
import { Attempt, type Surroundings } from "./attempt.js";
import type { Event } from "./event.js";
import type { Handler } from "./handlers.js";
import { Savepoints } from "./savepoints.js";
import type { Worker } from "./worker.js";

/** A test has no dispatcher that issues tickets, and its database may lack the schema `waljet`. */
const NO_CLAIM = { first: "SELECT 1", last: undefined };

/**
 * Runs the worker's handlers on the events, one after the other, with the wrapper, schemas, time limits and rules of a
 * running worker. It leaves out events without a handler, and throws the first error of a handler.
 *
 * @param tx In a test that is rolled back at its end, its transaction. Otherwise each call of a handler is committed.
 */
export async function handle<Tx>(worker: Worker<Tx>, events: readonly Event[], tx?: Tx): Promise<void> {
  const refusal = tx ? undefined : await worker.database.check?.();
  if (refusal) throw new Error(refusal);
  const savepoints = tx ? new Savepoints(worker.database, tx) : undefined;
  const surroundings: Surroundings<Tx> = {
    database: savepoints ?? worker.database,
    wrapper: worker.wrapper,
    isStopping: (batch) => batch.some((event) => event.isStopping),
    traced: (_, work) => work(),
  };
  const context = new AsyncResource("waljet.test");
  for (const [handler, batch] of tasks(worker.handlers.list(), events)) {
    const attempt = new Attempt(surroundings, handler, batch, NO_CLAIM);
    await context.runInAsyncScope(() => attempt.run()).finally(() => savepoints?.settled());
  }
}

/** Divides the events as the dispatcher would if all of them were ready. */
function tasks(handlers: Handler[], events: readonly Event[]): [Handler, Event[]][] {
  const found: [Handler, Event[]][] = [];
  for (const event of events) {
    const handler = handlers.find(({ types }) => types.some((pattern) => matches(pattern, event.type)));
    if (!handler) continue;
    const [previous, batch] = found.at(-1) ?? [];
    if (previous === handler && batch && batch.length < (handler.batch ?? 1)) batch.push(event);
    else found.push([handler, [event]]);
  }
  return found;
}

function matches(pattern: string, type: string): boolean {
  const parts = pattern.split("*").map(RegExp.escape);
  return new RegExp(`^${parts.join(".*")}$`, "s").test(type);
}
