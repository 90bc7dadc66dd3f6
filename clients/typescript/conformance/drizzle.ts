import { drizzle } from "drizzle-orm/node-postgres";
import { integer, pgTable, text } from "drizzle-orm/pg-core";
import type pg from "pg";
import { database } from "waljet/drizzle";
import { poolOptions, work } from "./program.js";

const effect = pgTable("effect", {
  consumer: text().notNull(),
  eventId: text("event_id").notNull(),
  worker: text().notNull(),
  attempt: integer().notNull(),
  batch: integer().notNull(),
  seen: text(),
});

await work({
  database: database(drizzle({ connection: poolOptions })),
  insert: (tx, row) => tx.insert(effect).values(row),
  execute: (tx, statement) => tx.execute(statement),
  close: (tx) => (tx._.session as unknown as { client: pg.Client }).client.end(),
});
