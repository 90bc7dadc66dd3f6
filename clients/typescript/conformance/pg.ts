import pg from "pg";
import { database } from "waljet/pg";
import { poolOptions, work } from "./program.js";

const INSERT = "INSERT INTO effect (consumer, event_id, worker, attempt, batch, seen) VALUES ($1, $2, $3, $4, $5, $6)";

await work({
  database: database(new pg.Pool(poolOptions)),
  insert: (tx, row) => tx.query(INSERT, [row.consumer, row.eventId, row.worker, row.attempt, row.batch, row.seen]),
  execute: (tx, statement) => tx.query(statement),
});
