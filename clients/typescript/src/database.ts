import type { Guard } from "./guard.js";
import type { Row } from "./sql.js";

/** The adapter for a database library. `Tx` is what handlers get. Only `transaction` is required. */
export interface Database<Tx> {
  /** Opens a transaction, runs `plan.first` and then `work`, and commits. If anything throws, it rolls back. */
  transaction<T>(plan: TransactionPlan, work: Work<Tx, T>): Promise<T>;
  /** Returns why the worker must not start with this client, if there is a reason. It throws in an outage. */
  check?(): Promise<string | undefined>;
  /** Tells how full the pool is, so that the worker can explain a timeout. */
  poolUsage?(): PoolUsage | undefined;
  /** Returns a view of a transaction, whose statements pass the guard: for each event of a group, and in tests. */
  guarded?(tx: Tx, guard: Guard): Tx;
  /** Closes idle connections when a worker has stopped, since they would keep the process from ending. */
  closeIdle?(): Promise<void>;
}

export interface TransactionPlan {
  /** One statement without parameters, so that it can be sent together with BEGIN. `work` gets its rows. */
  first: string;
  /** After how many milliseconds the library may give up, because the server does not answer. */
  timeout: number;
  /** Aborts when the worker gives the transaction up. The adapter should then destroy the connection. */
  signal?: GiveUpSignal | undefined;
  /** While the transaction is open, its connection is in this set, so that the worker can cut it. */
  connections?: Set<{ cut?(): void }> | undefined;
}

/** The part of an `AbortSignal` that adapters need. A real one for each event would cost too much time. */
export interface GiveUpSignal {
  readonly aborted: boolean;
  readonly reason: unknown;
  throwIfAborted(): void;
  addEventListener(type: "abort", listener: () => void): void;
  removeEventListener(type: "abort", listener: () => void): void;
}

/**
 * What a worker does in a transaction.
 *
 * @param beforeCommit Runs the worker's last statement, or keeps it to send it together with COMMIT. Without this
 * function, the worker sends that statement through `tx`.
 */
export type Work<Tx, T> = (tx: Tx, rows: Row[], beforeCommit?: (sql: string) => unknown) => Promise<T>;

export interface PoolUsage {
  /** How many connections the pool may open. */
  size: number;
  inUse: number;
  /** The pool itself, by which the workers of a process notice that they share it. */
  pool?: object;
}
