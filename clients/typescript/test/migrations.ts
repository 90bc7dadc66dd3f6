import assert from "node:assert/strict";
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { PrismaPg } from "@prisma/adapter-pg";
import { publish } from "waljet/prisma";
import { PrismaClient } from "./generated/client/client.js";
import { heavyTest, test } from "./heavy.js";
import { migrationTo } from "./prisma-engine.js";
import { newDatabase, OUTBOX, PACKAGE, sql, tool } from "./servers.js";

const FOLDER = join(PACKAGE, "../../migrations");
const MIGRATIONS = readdirSync(FOLDER)
  .filter((name) => name.endsWith(".up.sql"))
  .sort()
  .map((name) => readFileSync(join(FOLDER, name), "utf8"));

/** What `waljet init` adds for a relay that polls. */
const POLLING = "CREATE INDEX outbox_waljet_poll ON outbox (xid, seq)";

/** All that can be said about the table, and the names of the other objects. */
const CATALOG = `
  SELECT concat_ws(' ', attname, format_type(atttypid, atttypmod), attnotnull, attidentity, pg_get_expr(adbin, adrelid))
  FROM pg_attribute LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum) WHERE attrelid = 'outbox'::regclass
  UNION ALL SELECT conname || pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = 'outbox'::regclass
  UNION ALL SELECT indexdef FROM pg_indexes WHERE tablename = 'outbox'
  UNION ALL SELECT s::text FROM pg_sequences s WHERE schemaname = 'public'
  ORDER BY 1`;

/** Runs `drizzle-kit push` with a schema that has only our table, and returns what it prints. */
function push(url: string, schema: string): Promise<string> {
  // In the package, because there the name waljet is known.
  const file = join(PACKAGE, "build/drizzle-schema.ts");
  writeFileSync(file, schema);
  const args = ["push", "--dialect=postgresql", `--schema=${file}`, `--url=${url}`, "--verbose", "--force"];
  return tool("drizzle-kit", args);
}

heavyTest("drizzle-kit push changes nothing of ours, and creates the same table as our SQL", async () => {
  const schema = 'export { outbox } from "waljet/drizzle";';
  const [polled, empty] = [await newDatabase(...MIGRATIONS, POLLING), await newDatabase()];
  assert.match(await push(polled, schema), /No changes detected/);
  await push(empty, schema);
  assert.deepEqual(await sql(empty, CATALOG), await sql(polled, CATALOG));

  const withoutIndex = `import { outboxTable } from "waljet/drizzle";
    export const outbox = outboxTable({ polling: false });`;
  assert.match(await push(await newDatabase(OUTBOX), withoutIndex), /No changes detected/);
});

test("with our model, Prisma's migrations add only the index for polling, and its client reads the outbox", async (t) => {
  const url = await newDatabase(...MIGRATIONS);
  assert.match(await migrationTo(url, ""), /DROP TABLE .*"outbox"/);
  assert.deepEqual(await sql(url, "TABLE waljet.timer"), []);
  const model = readFileSync(join(PACKAGE, "outbox.prisma"), "utf8");
  const forTheModel = await migrationTo(url, model);
  assert.match(forTheModel.trim(), /^-- CreateIndex\nCREATE INDEX "outbox_waljet_poll" [^;]*;$/);
  await sql(url, forTheModel);
  assert.equal((await migrationTo(url, model)).trim(), "-- This is an empty migration.");

  const prisma = new PrismaClient({ adapter: new PrismaPg({ connectionString: url }) });
  t.after(() => prisma.$disconnect());
  const id = await publish(prisma, "order.created", 42, { total: 9 }, { alone: true });
  const { aggregateId, payload, seq } = await prisma.outbox.findUniqueOrThrow({ where: { id } });
  assert.deepEqual([aggregateId, payload, seq], ["42", { total: 9 }, 1n]);
});
