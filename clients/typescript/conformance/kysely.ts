import { CamelCasePlugin, Kysely, PostgresDialect, sql } from "kysely";
import pg from "pg";
import { database } from "waljet/kysely";
import { type Effect, poolOptions, work } from "./program.js";

const pool = new pg.Pool(poolOptions);
const db = new Kysely<{ effect: Effect }>({ dialect: new PostgresDialect({ pool }), plugins: [new CamelCasePlugin()] });

await work({
  database: database(db, pool),
  insert: (tx, row) => tx.insertInto("effect").values(row).execute(),
  execute: (tx, statement) => sql.raw(statement).execute(tx),
  close: (tx) => tx.destroy(),
});
