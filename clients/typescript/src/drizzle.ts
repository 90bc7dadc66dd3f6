import { type ExtractTablesWithRelations, is, type RelationalSchemaConfig } from "drizzle-orm";
import { type NodePgDatabase, NodePgSession, NodePgTransaction } from "drizzle-orm/node-postgres";
import type { PgDialect } from "drizzle-orm/pg-core";
import type { Pool, PoolClient } from "pg";
import type { Database } from "./database.js";
import { fromDriver } from "./driver.js";
import { guardedClient, pgDriver } from "./pg-driver.js";

export { type OutboxOptions, outbox, outboxTable } from "./drizzle-outbox.js";
export { publish, publishMany } from "./publish.js";
export { cancel } from "./timers.js";

/** What handlers get: the same as the callback of `db.transaction`. */
export type Transaction<Schema extends Record<string, unknown>> = NodePgTransaction<
  Schema,
  ExtractTablesWithRelations<Schema>
>;

/** The members from which Drizzle itself makes the session of a transaction. */
interface SessionSettings<Schema extends Record<string, unknown>> {
  client: PoolClient;
  dialect: PgDialect;
  schema: RelationalSchemaConfig<ExtractTablesWithRelations<Schema>> | undefined;
  /** Drizzle 1.0 has it in the place of `schema`. */
  relations?: SessionSettings<Schema>["schema"];
  options: ConstructorParameters<typeof NodePgSession>[3];
}

/** Returns the adapter for a database of `drizzle-orm/node-postgres`, with its schema, casing and logger. */
export function database<Schema extends Record<string, unknown>>(
  db: NodePgDatabase<Schema> & { $client: Pool },
): Database<Transaction<Schema>> {
  if (!is(db?._?.session, NodePgSession)) {
    throw new TypeError('expected a database of "drizzle-orm/node-postgres": workers use no other driver of Drizzle');
  }
  const settingsOf = ({ _ }: NodePgDatabase<Schema>) => _.session as unknown as SessionSettings<Schema>;
  const { dialect, relations, schema = relations, options } = settingsOf(db);
  const transactionOn = (client: PoolClient): Transaction<Schema> =>
    new NodePgTransaction(dialect, new NodePgSession(client, dialect, schema, options), schema);
  // Not db.transaction: there, a connection that breaks ends the process, and a COMMIT that rolls back is a success.
  return fromDriver({
    ...pgDriver<Transaction<Schema>>(db.$client, (client, work) => work(transactionOn(client))),
    guarded: (tx, guard) => transactionOn(guardedClient(settingsOf(tx).client, guard)),
  });
}
