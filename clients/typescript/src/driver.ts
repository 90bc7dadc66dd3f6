/** The course of a transaction, for all libraries that can lend a connection. */

import type { Database, GiveUpSignal, TransactionPlan, Work } from "./database.js";
import { ConnectionLost, SQLSTATE, sqlstate } from "./errors.js";
import { Guard } from "./guard.js";
import type { Row } from "./sql.js";

/** A pool of connections. `fromDriver` makes an adapter of it. */
export interface Driver<Tx> extends Omit<Database<Tx>, "transaction"> {
  /** Takes a connection. If `signal` aborts meanwhile, it should destroy a connection that is still being opened. */
  connect(signal: GiveUpSignal): Promise<Connection<Tx>>;
  /** Closes the idle connections after a dead one, without waiting for the server. Default: `closeIdle`. */
  discardIdle?(): Promise<void>;
}

/** A connection that is lent for one transaction. Exactly one of `release` and `destroy` is called at the end. */
export interface Connection<Tx> {
  /** Sends statements without parameters in one round trip, and returns the rows of the last statement. */
  query(sql: string): Promise<Row[]>;
  /** Calls `work` with the object that a handler gets. That object has to send its statements through `guard`. */
  use<T>(guard: Guard, work: (tx: Tx) => Promise<T>): Promise<T>;
  /** Gives the connection back to the pool. */
  release(): void;
  /** Closes the socket without waiting for the server, fails the running statements, and frees the pool's place. */
  destroy(): void;
  /** Breaks the connection, as the server could. The transaction then fails, and ends with `destroy`. */
  cut?(): void;
  /** Returns the error with which the connection broke while no statement was running. */
  loss?(): unknown;
}

/** Returns an adapter that guards the transaction, and replaces connections that fail or hang. */
export function fromDriver<Tx>(driver: Driver<Tx>): Database<Tx> {
  const discardIdle = (driver.discardIdle ?? driver.closeIdle)?.bind(driver);
  return {
    check: driver.check?.bind(driver),
    poolUsage: driver.poolUsage?.bind(driver),
    guarded: driver.guarded?.bind(driver),
    closeIdle: driver.closeIdle?.bind(driver),
    async transaction(plan, work) {
      const signal = plan.signal ?? AbortSignal.timeout(plan.timeout);
      const lease = new Lease(await driver.connect(signal), signal);
      try {
        return await lease.transact(plan, work);
      } catch (error) {
        // The idle connections lead to the same server, and each could hang for 10 s.
        if (lease.wasDead) await discardIdle?.().catch(() => {});
        throw error;
      }
    },
  };
}

/** One transaction on one connection. */
class Lease<Tx> {
  readonly #connection: Connection<Tx>;
  readonly #signal: GiveUpSignal;
  readonly #guard = new Guard();
  #hasEnded = false;
  /** Whether the server has not answered the first statement. */
  wasDead = false;

  constructor(connection: Connection<Tx>, signal: GiveUpSignal) {
    this.#connection = connection;
    this.#signal = signal;
  }

  async transact<T>(plan: TransactionPlan, work: Work<Tx, T>): Promise<T> {
    // A ROLLBACK would have to wait for the statement that the handler is stuck in.
    const destroy = () => this.#end("destroy");
    this.#signal.addEventListener("abort", destroy);
    plan.connections?.add(this.#connection);
    try {
      this.#signal.throwIfAborted();
      return await this.#complete(await this.#begin(plan.first), work);
    } catch (error) {
      throw this.#signal.aborted ? this.#signal.reason : error;
    } finally {
      this.#signal.removeEventListener("abort", destroy);
      plan.connections?.delete(this.#connection);
      this.#end("release");
    }
  }

  async #begin(first: string): Promise<Row[]> {
    try {
      return await this.#query(`BEGIN; ${first}`);
    } catch (error) {
      this.wasDead = !sqlstate(error);
      // After any other error, the connection may be broken, or lead to a server that has become a standby.
      if (sqlstate(error) === SQLSTATE.claimedByAnother) await this.#rollBack();
      else this.#end("destroy");
      throw error;
    }
  }

  async #complete<T>(rows: Row[], work: Work<Tx, T>): Promise<T> {
    // After a failed statement, PostgreSQL answers a lone COMMIT with ROLLBACK, and without an error.
    let last = "SELECT";
    const beforeCommit = (sql: string) => {
      last = sql;
    };
    try {
      const guard = this.#guard;
      const result = await this.#connection.use(guard, (tx) => guard.watch(() => work(tx, rows, beforeCommit)));
      await this.#query(`${last}; COMMIT`).catch(explainAborted);
      return result;
    } catch (error) {
      throw (await this.#rollBack()) ? error : new ConnectionLost(error, this.#connection.loss?.());
    }
  }

  /** Returns whether the connection still works. */
  async #rollBack(): Promise<boolean> {
    this.#guard.close();
    try {
      await this.#query("ROLLBACK");
      return true;
    } catch {
      this.#end("destroy");
      return false;
    }
  }

  #query(sql: string): Promise<Row[]> {
    return this.#hasEnded ? Promise.reject(this.#signal.reason) : this.#connection.query(sql);
  }

  #end(how: "release" | "destroy"): void {
    if (this.#hasEnded) return;
    this.#hasEnded = true;
    this.#guard.close();
    this.#connection[how]();
  }
}

/** Throws the error of a worker's last statement, in plain words if the transaction had failed before. */
export function explainAborted(error: unknown): never {
  if (sqlstate(error) !== SQLSTATE.transactionAborted) throw error;
  throw new Error(
    "the handler has caught the error of a statement, so the transaction was rolled back: put a savepoint around that statement",
  );
}
