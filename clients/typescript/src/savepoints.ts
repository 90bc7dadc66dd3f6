import type { Database, TransactionPlan, Work } from "./database.js";
import { explainAborted } from "./driver.js";
import { Guard } from "./guard.js";
import { findSender, query, type Row } from "./sql.js";

/** An adapter whose transactions are savepoints in the transaction of a test. */
export class Savepoints<Tx> implements Database<Tx> {
  readonly #database: Database<Tx>;
  readonly #tx: Tx;
  #latest: Promise<unknown> = Promise.resolve();

  constructor(database: Database<Tx>, tx: Tx) {
    this.#database = database;
    this.#tx = tx;
  }

  transaction<T>(plan: TransactionPlan, work: Work<Tx, T>): Promise<T> {
    const result = this.#transact(plan, work);
    this.#latest = result;
    return result;
  }

  /** An attempt ends at once at its time limit. The test may use its transaction only after the rollback. */
  async settled(): Promise<void> {
    await Promise.allSettled([this.#latest]);
  }

  async #transact<T>({ first }: TransactionPlan, work: Work<Tx, T>): Promise<T> {
    await this.#send("SAVEPOINT waljet_test");
    try {
      const [rows, guard] = [await this.#send(first), new Guard()];
      const result = await guard.watch(() => work(this.#database.guarded?.(this.#tx, guard) ?? this.#tx, rows));
      await this.#send("RELEASE waljet_test").catch(explainAborted);
      return result;
    } catch (error) {
      await this.#send("ROLLBACK TO waljet_test");
      await this.#send("RELEASE waljet_test");
      throw error;
    }
  }

  /** The object of a library that we do not know still gets to the handler, but without a savepoint. */
  async #send(sql: string): Promise<Row[]> {
    const sender = findSender(this.#tx);
    return sender && !sender.isOutsideTransaction ? query(sender, sql) : [];
  }
}
