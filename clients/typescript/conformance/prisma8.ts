import postgres from "@prisma/orm-postgres/runtime";
import { database } from "waljet/prisma";
import { contract, template } from "../test/prisma8-contract.js";
import { poolOptions, work } from "./program.js";

const db = postgres({ contract, url: poolOptions.connectionString ?? "", poolOptions: { max: poolOptions.max } });

await work({
  database: database(db),
  // `create` would read the row back, which the worker's role may not.
  insert: (tx, effect) => tx.orm.public.Effect.createAndCount([effect]),
  execute: (tx, statement) => tx.execute(tx.raw.sql(template(statement)).affectedCount().build()),
});
await db.close();
