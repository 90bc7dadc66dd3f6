import postgres from "@prisma/orm-postgres/runtime";
import pg from "pg";
import { database } from "waljet/prisma";
import { contract, template } from "../test/prisma8-contract.js";
import { poolOptions, work } from "./program.js";

// With a `url`, Prisma sends the startup parameter `options`, which the PgBouncer of the suite refuses.
const pool = new pg.Pool(poolOptions);
const db = postgres({ contract, pg: pool });

await work({
  database: database(db),
  // `create` would read the row back, which the worker's role may not.
  insert: (tx, effect) => tx.orm.public.Effect.createAndCount([effect]),
  execute: (tx, statement) => tx.execute(tx.raw.sql(template(statement)).affectedCount().build()),
});
await db.close();
await pool.end();
