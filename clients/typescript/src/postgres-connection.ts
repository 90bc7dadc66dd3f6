/** One connection of Postgres.js, in an instance of its own, so that ending the instance closes only this connection. */

import postgres, { type ReservedSql, type Sql, type TransactionSql } from "postgres";
import type { GiveUpSignal } from "./database.js";
import type { Connection } from "./driver.js";
import { sqlstate } from "./errors.js";
import type { Guard } from "./guard.js";
import { askForKeepalives } from "./keepalives.js";
import { guardedSql, intercept, type Query, type Route, settled } from "./postgres-transaction.js";
import type { Row } from "./sql.js";

/** The OID of the type `boolean[]`. */
const BOOLEAN_ARRAY = 1000;

/** The seconds that Postgres.js takes unless the service has set others. */
const DEFAULTS = { keep_alive: 60, connect_timeout: 30 };

const IF_READ_ONLY = "SELECT 1 WHERE current_setting('transaction_read_only') = 'on'";

export class PostgresJsConnection<Types extends Record<string, unknown>> implements Connection<TransactionSql<Types>> {
  readonly #sql: Sql<Types>;
  readonly #idle: Set<PostgresJsConnection<Types>>;
  readonly #running = new Set<Query>();
  #reserved: ReservedSql<Types> | undefined;
  #isRunningOwnStatement = false;
  #wasReadOnly = false;
  #loss: Error | undefined;

  /** @param idle The connection is in this set while it is open and not reserved. */
  constructor(options: Sql<Types>["options"], idle: Set<PostgresJsConnection<Types>>) {
    const { column } = options.transform;
    const rename = column.from;
    // The worker finds the columns of its own statements by their names.
    const from = rename && ((name: string) => (this.#isRunningOwnStatement ? name : rename(name)));
    const own = {
      ...options,
      max: 1,
      min: 0,
      no_subscribe: true,
      keep_alive: options.keep_alive === DEFAULTS.keep_alive ? 10 : options.keep_alive,
      // After a silent host, the next has to be reached within the time for a claim.
      ...(options.host.length > 1 && options.connect_timeout === DEFAULTS.connect_timeout && { connect_timeout: 3 }),
      transform: { ...options.transform, column: { ...column, from } },
      onclose: (_id: number, error?: Error) => this.#end(error),
    };
    this.#sql = postgres(own as never) as Sql<Types>;
    this.#idle = idle;
  }

  /**
   * Returns a new connection that is reserved. Of several hosts, it prefers the one that accepts writes. With
   * `target_session_attrs`, Postgres.js would log in again and again for as long as there is none.
   */
  static async open<Types extends Record<string, unknown>>(
    options: Sql<Types>["options"],
    idle: Set<PostgresJsConnection<Types>>,
    signal: GiveUpSignal,
  ): Promise<PostgresJsConnection<Types>> {
    const { host, port } = options;
    for (let first = 0; ; first++) {
      const rotated = <T>(all: T[]) => [...all.slice(first), ...all.slice(0, first)];
      const connection = new PostgresJsConnection({ ...options, host: rotated(host), port: rotated(port) }, idle);
      const hasChoice = first + 1 < host.length && !options.target_session_attrs;
      try {
        await connection.reserve(signal);
      } catch (error) {
        // Version 3 tries no further host after a silent one.
        if ((error as { code?: string }).code === "CONNECT_TIMEOUT" && first + 1 < host.length) continue;
        throw error;
      }
      if (!hasChoice || !connection.#wasReadOnly) return connection;
      connection.destroy();
    }
  }

  /** Opens the connection if it is new, and keeps Postgres.js from closing it until `release`. */
  async reserve(signal: GiveUpSignal): Promise<void> {
    this.#idle.delete(this);
    const destroy = () => this.destroy();
    signal.addEventListener("abort", destroy);
    try {
      // In version 3 and without `fetch_types`, `reserve` never returns if it has to open the connection.
      if (!this.#reserved) await this.#prepare();
      this.#reserved = await this.#sql.reserve();
    } catch (error) {
      destroy();
      throw error;
    } finally {
      signal.removeEventListener("abort", destroy);
    }
  }

  async #prepare(): Promise<void> {
    const rows = await intercept(this.#sql.unsafe(IF_READ_ONLY).values(), this.#route);
    this.#wasReadOnly = rows.length > 0;
    await intercept(this.#sql.unsafe(askForKeepalives(rows.state.pid)).values(), this.#route).catch((error) => {
      // The server may refuse.
      if (!sqlstate(error)) throw error;
    });
  }

  async query(sql: string): Promise<Row[]> {
    this.#isRunningOwnStatement = true;
    try {
      const result = await intercept(this.#session.unsafe(sql).values(), this.#route);
      // Only several results come in a plain array.
      return rowsOf("command" in result ? result : (result as never[]).at(-1));
    } finally {
      this.#isRunningOwnStatement = false;
    }
  }

  use<T>(guard: Guard, work: (tx: TransactionSql<Types>) => Promise<T>): Promise<T> {
    return work(guardedSql(this.#session, guard, this.#route));
  }

  release(): void {
    if (this.#loss) return;
    this.#session.release();
    this.#idle.add(this);
  }

  destroy(): void {
    this.#end();
  }

  cut(): void {
    this.#end();
  }

  loss(): unknown {
    return this.#loss;
  }

  get #session(): ReservedSql<Types> {
    if (!this.#reserved) throw new Error("the connection is not reserved");
    return this.#reserved;
  }

  /** Version 3 would send a statement to a socket that is gone, and that error would end the process. */
  readonly #route: Route = (query, send) => {
    if (this.#loss) return query.reject(this.#loss);
    this.#running.add(query);
    void settled(query).then(() => this.#running.delete(query));
    send();
  };

  #end(cause?: Error): void {
    if (this.#loss) return;
    this.#loss = new Error("the connection was closed", { cause });
    this.#idle.delete(this);
    // Version 3 would open a new connection for a request that is waiting, even after `end`.
    Object.assign(this.#sql.options, { socket: () => Promise.reject(this.#loss) });
    this.#sql.end({ timeout: 0 }).catch(() => {});
    // It also forgets the statements that it has not yet sent.
    for (const query of this.#running) query.reject(this.#loss);
  }
}

type Values = readonly unknown[][] & { columns?: readonly { name: string; type: number }[] | null };

function rowsOf(result: Values = []): Row[] {
  const columns = result.columns ?? [];
  // Without `fetch_types`, Postgres.js leaves an array as text, such as {t,f}.
  const read = (value: unknown, type: number) =>
    type === BOOLEAN_ARRAY && typeof value === "string" ? value.match(/[tf]/g)?.map((flag) => flag === "t") : value;
  return Array.from(result, (row) =>
    Object.fromEntries(columns.map(({ name, type }, n) => [name, read(row[n], type)])),
  );
}
