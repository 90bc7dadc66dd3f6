/** Runs one task, and finds the answer. */

import type { Database } from "./database.js";
import { findCause, isConnectionLost, NotClaimed, reason, sqlstate, TimedOut } from "./errors.js";
import type { Event } from "./event.js";
import { callHandler, type Handler } from "./handlers.js";
import type { Log } from "./log.js";
import { type Answer, claimStatement, type Task } from "./protocol.js";
import { TimeLimit } from "./time-limit.js";
import { traced } from "./tracing.js";

export interface Consumer<Tx> {
  name: string;
  database: Database<Tx>;
  inbox: boolean;
  log: Log;
}

/** Never throws. It returns at the time limit, even if the handler or the database does not. */
export async function runTask<Tx>(consumer: Consumer<Tx>, handler: Handler, task: Task): Promise<Answer> {
  const limit = new TimeLimit(handler.timeout);
  const plan = {
    first: claimStatement(task, consumer.inbox ? consumer.name : undefined),
    // For the claim and the handler. Our own limit has to come first, because it knows which of them is late.
    timeout: 2 * handler.timeout + 1000,
    signal: limit.signal,
  };

  const transact = async (work: (tx: Tx, events: Event[]) => unknown) => {
    limit.enter("claim");
    let isClaimed = false;
    try {
      await consumer.database.transaction(plan, async (tx, [row]) => {
        isClaimed = true;
        limit.enter("handler");
        const isNew = row?.is_new as boolean[] | undefined;
        const events = isNew ? task.events.filter((_, n) => isNew[n]) : task.events;
        if (events.length > 0) await limit.race(work(tx, events));
        limit.enter("commit");
      });
    } catch (error) {
      throw isClaimed ? error : new NotClaimed(error);
    }
  };

  try {
    const call = { events: task.events, transact, signal: () => limit.signal };
    await traced(consumer.name, task.events, () => limit.race(callHandler(handler, call)));
    return { task: task.id, outcome: "done" };
  } catch (error) {
    const answer = { task: task.id, outcome: outcome(error), reason: reason(error), sqlstate: sqlstate(error) };
    report(consumer.log, task, answer, error);
    return answer;
  } finally {
    limit.clear();
  }
}

/** PostgreSQL has ended a transaction that was idle for too long. That is the handler's fault, not an outage. */
const IDLE_TIMEOUT = "25P03";

function outcome(error: unknown): Answer["outcome"] {
  if (findCause(error, "NotClaimed")) return "returned";
  if (findCause(error, "Rejected")) return "rejected";
  if (error instanceof TimedOut || sqlstate(error) === IDLE_TIMEOUT) return "timed_out";
  return isConnectionLost(error) ? "interrupted" : "failed";
}

/** The claim fails with these after a worker or a dispatcher was replaced. */
const OLD_TICKET = new Set<unknown>(["WJ001", "WJ002"]);

function report(log: Log, { events }: Task, answer: Answer & { reason: string }, error: unknown): void {
  if (answer.outcome === "returned") {
    if (!OLD_TICKET.has(answer.sqlstate)) log.warnRarely("gives events back to the dispatcher", answer.reason);
    return;
  }
  const [{ id, type, attempt }] = events as [Event];
  const what = events.length > 1 ? `a batch of ${events.length} events` : `event ${id} (${type}, attempt ${attempt})`;
  const stack = answer.outcome === "failed" && error instanceof Error ? error.stack?.match(/\n +at .*/g) : undefined;
  log.warn(`${what}: ${answer.outcome.replace("_", " ")}: ${answer.reason}${stack?.join("") ?? ""}`);
}
