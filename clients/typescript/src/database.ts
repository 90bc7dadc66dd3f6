import type { Row } from "./sql.js";

/** The adapter for a database library. `Tx` is what handlers get. */
export interface Database<Tx> {
  /** Opens a transaction, runs `plan.first` and then `work`, and commits. If anything throws, it rolls back. */
  transaction<T>(plan: TransactionPlan, work: (tx: Tx, rows: Row[]) => Promise<T>): Promise<T>;
  /** Closes idle connections when a worker has stopped, since they would keep the process from ending. */
  closeIdle?(): Promise<void>;
}

export interface TransactionPlan {
  /** One statement without parameters, so that it can be sent together with BEGIN. `work` gets its rows. */
  first: string;
  /** After how many milliseconds the library may give up, because the server does not answer. */
  timeout: number;
}
