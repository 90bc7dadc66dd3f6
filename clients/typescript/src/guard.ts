/**
 * Keeps a handler from ending the transaction that has the claim. After a COMMIT of its own, half of an effect would
 * count as the whole. After a ROLLBACK, each later statement would commit by itself, and again at the next attempt.
 */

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
  #refusal: Error | undefined;
  #isClosed = false;

  /** Returns the reason not to send this statement, if there is one. */
  refusal(sql: string): Error | undefined {
    if (this.#isClosed) {
      return new Error("the transaction of this event has ended: the handler has timed out, or did not await a query");
    }
    if (endsTransaction(sql)) this.refuse();
    return this.#refusal;
  }

  /** Notes that the handler has tried to end the transaction. */
  refuse(): Error {
    this.#refusal ??= new Error("a handler must not commit or roll back tx: return to commit, or throw to roll back");
    return this.#refusal;
  }

  /** Runs the handler. It fails after a refusal, even if it has caught that error. */
  async watch<T>(work: () => Promise<T>): Promise<T> {
    try {
      const result = await work();
      if (this.#refusal) throw this.#refusal;
      return result;
    } finally {
      // The connection will soon belong to another event.
      this.#isClosed = true;
    }
  }
}
