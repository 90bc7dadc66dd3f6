/**
 * Keeps a handler from ending the transaction that has the claim. After a COMMIT of its own, half of an effect would
 * count as the whole. After a ROLLBACK, each later statement would commit by itself, and again at the next attempt.
 * It also keeps a handler's statements from outliving the handler.
 */

import { setImmediate as nextTurn } from "node:timers/promises";
import { lateStatement } from "./late.js";

/** Only a statement with one of these words is read more closely. */
const KEYWORD = /\b(?:commit|end|abort|rollback|prepare)\b/i;

/** Comments, strings and quoted names, in which those words mean nothing. */
const QUOTED = new RegExp(
  [
    /--[^\n\r]*/,
    /\/\*[\s\S]*?\*\//,
    /\be'(?:[^'\\]|\\[\s\S]|'')*'/,
    /'[^']*'/,
    /"[^"]*"/,
    /(?<![\w$])(?<tag>\$(?:[a-z_]\w*)?\$)[\s\S]*?\k<tag>/,
  ]
    .map((part) => part.source)
    .join("|"),
  "gi",
);

const ENDING =
  /(?:^|;)\s*(?:commit|end|abort|prepare\s+transaction|rollback(?!\s+(?:(?:work|transaction)\s+)?to\b))\b/i;

/** Returns whether one of the statements in `sql` ends the transaction. Savepoints do not. */
export function endsTransaction(sql: string): boolean {
  return KEYWORD.test(sql) && ENDING.test(sql.replace(QUOTED, " "));
}

/** Decides which statements of one handler's call may be sent. Its first refusal is final. */
export class Guard {
  readonly #running = new Set<Promise<unknown>>();
  #sentCount = 0;
  #finishedCount = 0;
  #refusal: Error | undefined;
  #isClosed = false;

  /** Calls `run`, which sends `sql`, unless that statement is refused. */
  send<T>(sql: string, run: () => PromiseLike<T>): Promise<T> {
    const refusal = this.refusal(sql);
    if (refusal) return Promise.reject(refusal);
    const result = Promise.resolve(run());
    const forget = () => {
      this.#running.delete(result);
      this.#finishedCount++;
    };
    this.#running.add(result);
    this.#sentCount++;
    result.then(forget, forget);
    return result;
  }

  /**
   * Makes the end of the attempt wait for a cursor or a stream, so that it notices the statements which its rows cause.
   * The stream itself is no fault: a handler that has read all that it needs does not always learn of its end.
   */
  waitFor(end: Promise<void>): void {
    this.#running.add(end);
    void end.then(() => this.#running.delete(end));
  }

  /** Returns the reason not to send this statement, if there is one. Use `send` if the statement has a promise. */
  refusal(sql: string): Error | undefined {
    if (this.#isClosed) return lateStatement();
    if (endsTransaction(sql)) this.refuse();
    return this.#refusal;
  }

  /** Notes that the handler has tried to end the transaction or the connection, and returns the error to throw. */
  refuse(): Error {
    this.#refusal ??= new Error(
      "a handler must not commit or roll back tx, nor close or release it: return to commit, or throw to roll back",
    );
    return this.#refusal;
  }

  /** Refuses all further statements, because the connection is gone or will soon belong to another event. */
  close(): void {
    this.#isClosed = true;
  }

  /**
   * Runs the handler. It fails after a refusal, even if it has caught that error, and if it leaves statements behind.
   * When this method ends, none of the handler's statements is running, so none can follow the ROLLBACK.
   */
  async watch<T>(work: () => Promise<T>): Promise<T> {
    try {
      const result = await work();
      const hasLeftStatements = await this.#drain();
      if (this.#refusal) throw this.#refusal;
      if (!hasLeftStatements) return result;
      throw new Error(
        "the handler has returned while its statements were still running, so nothing was committed: " +
          "await each statement, and use for...of or Promise.all instead of forEach",
      );
    } finally {
      this.close();
      if (this.#running.size > 0) await Promise.allSettled(this.#running);
    }
  }

  /**
   * Waits until no more statements come, and returns whether there were any. They are not refused, so that the
   * functions which have sent them can end in the usual way.
   */
  async #drain(): Promise<boolean> {
    const finishedCount = this.#finishedCount;
    // A library needs some steps of the event loop between a call and its statement.
    await nextTurn();
    while (this.#running.size > 0) {
      await Promise.allSettled(this.#running);
      await nextTurn();
    }
    return this.#sentCount > finishedCount;
  }
}
