import postgres from "postgres";
import { database } from "waljet/postgres";
import { poolOptions, work } from "./program.js";

// These are the usual settings behind PgBouncer. With them and with `camel`, Postgres.js changes the claim's result.
const settings = { prepare: false, fetch_types: false, transform: postgres.camel };
const sql = postgres(poolOptions.connectionString ?? "", settings);

await work({
  database: database(sql),
  insert: (tx, row) => tx`INSERT INTO effect ${tx({ ...row })}`,
  execute: (tx, statement) => tx.unsafe(statement),
});
