/** Runs one task, and finds the answer. */

import { Attempt, type Surroundings } from "./attempt.js";
import type { ClaimLog } from "./claim-log.js";
import { findCause, isConnectionLost, reason, SQLSTATE, sqlstate, stackLines } from "./errors.js";
import type { Event } from "./event.js";
import type { Handler } from "./handlers.js";
import type { Log } from "./log.js";
import { type Answer, claimOf, type Task } from "./protocol.js";
import { findRetryLater } from "./retry-later.js";
import { stackTrace } from "./stack-trace.js";
import { traced } from "./tracing.js";

export interface Consumer<Tx> extends Pick<Surroundings<Tx>, "database" | "wrapper" | "isStopping"> {
  name: string;
  /** The name under which the ids of events are recorded, if they are. */
  inbox: string | undefined;
  usesGuard: boolean;
  log: Log;
  claims: ClaimLog;
}

export interface Result {
  answer: Answer;
  /** The handler, if it still runs after its time limit. */
  unfinished: Promise<unknown> | undefined;
}

/** Never throws. It returns at the time limit, even if the handler or the database does not. */
export async function runTask<Tx>(consumer: Consumer<Tx>, handler: Handler, task: Task): Promise<Result> {
  const { name, database, wrapper, isStopping, log, claims } = consumer;
  task.connections = new Set();
  const surroundings: Surroundings<Tx> = {
    database,
    wrapper,
    connections: task.connections,
    isStopping: (events) => task.isRevoked || isStopping(events),
    onClaimed: () => claims.succeeded(),
    onOvertime: () =>
      log.warn(
        `${nameOf(task.events)}: the handler has run for ${handler.timeout} ms; its event waits until the call ends`,
      ),
    traced: (events, work) => traced(name, events, work),
  };
  const attempt = new Attempt(surroundings, handler, task.events, claimOf(task, consumer));
  let answer: Answer = { task: task.id, outcome: "done" };
  try {
    await attempt.run();
  } catch (error) {
    if (attempt.isCommitted) {
      logErrorAfterCommit(log, task, error);
    } else {
      answer = { ...answerFor(task, error), event: attempt.current && task.events.indexOf(attempt.current) };
      if (answer.outcome === "failed" || answer.outcome === "rejected") {
        answer.stack = stackTrace(error, handler.origin);
      }
      if (answer.outcome === "returned") claims.failed(error);
      else if (answer.outcome !== "retry_later") logFailure(log, task, answer, error);
    }
  }
  return { answer, unfinished: attempt.unfinished };
}

/** Its ticket is invalid. The server has ended its transaction, but a server that has vanished cannot say so. */
export function revoke(task: Task): void {
  if (task.isRevoked) return;
  task.isRevoked = true;
  for (const connection of task.connections ?? []) connection.cut?.();
}

function answerFor(task: Task, error: unknown): Answer {
  const payloads = task.events.map(({ data }) => data);
  const answer = { task: task.id, outcome: outcome(error), reason: reason(error, payloads) };
  const later = answer.outcome === "retry_later" && findRetryLater(error);
  if (later) return { ...answer, retry_after_ms: later.delay, pause: later.pause };
  const code = sqlstate(error);
  return answer.outcome === "failed" && code === SQLSTATE.readOnly ? asOwnFault(answer) : { ...answer, sqlstate: code };
}

function outcome(error: unknown): Answer["outcome"] {
  if (findCause(error, "NotClaimed")) return "returned";
  if (findCause(error, "Rejected")) return "rejected";
  if (findRetryLater(error)) return "retry_later";
  // If PostgreSQL has ended a transaction that was idle for too long, that is the handler's fault and no outage.
  if (findCause(error, "TimedOut") || sqlstate(error) === SQLSTATE.idleForTooLong) return "timed_out";
  return isConnectionLost(error) ? "interrupted" : "failed";
}

/** The dispatcher takes this code for a standby, and counts no attempt. But a standby would have refused the claim. */
function asOwnFault(answer: Answer): Answer {
  return { ...answer, reason: `a handler cannot write in event.read(): ${answer.reason}` };
}

function logFailure(log: Log, { events }: Task, answer: Answer, error: unknown): void {
  const stack = answer.outcome === "failed" ? stackLines(error) : "";
  log.warn(`${nameOf(events, answer.event)}: ${answer.outcome.replace("_", " ")}: ${answer.reason}${stack}`);
}

function nameOf(events: Event[], event?: number): string {
  const { id, type, attempt } = events[event ?? 0] as Event;
  if (event !== undefined) return `event ${id} (${type}, in a group of ${events.length})`;
  return events.length > 1 ? `${events.length} events in one transaction` : `event ${id} (${type}, attempt ${attempt})`;
}

function logErrorAfterCommit(log: Log, { events }: Task, error: unknown): void {
  const [{ id, type }] = events as [Event];
  log.error(
    `event ${id} (${type}) is done, because event.transaction() has committed, and will not run again. Its handler ` +
      `has failed after that: ${reason(error)}; to read before a call, use event.read()`,
  );
}
