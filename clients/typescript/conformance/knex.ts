import knex from "knex";
import { database } from "waljet/knex";
import { poolOptions, work } from "./program.js";

const { connectionString, max } = poolOptions;
// Standard output belongs to the suite.
const db = knex({ client: "pg", connection: connectionString, pool: { min: 0, max }, log: { warn: console.error } });

await work({
  database: database(db),
  insert: (tx, { eventId, ...others }) => tx("effect").insert({ event_id: eventId, ...others }),
  execute: (tx, statement) => tx.raw(statement),
  close: (tx) => tx.destroy(),
});
await db.destroy();
