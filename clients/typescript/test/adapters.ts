import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { drizzle } from "drizzle-orm/node-postgres";
import { pgTable, text } from "drizzle-orm/pg-core";
import pg from "pg";
import * as withDrizzle from "waljet/drizzle";
import * as withPg from "waljet/pg";
import * as withPrisma from "waljet/prisma";
import { pgLibrary, testEach } from "./libraries.js";
import { INVOICE, invoices, newDatabase, sql } from "./servers.js";

const PLAN = { first: "SELECT 'first' AS word", timeout: 120_000 };

testEach("only a handler that returns is committed", async ({ url, database, bill, execute, nested }) => {
  const rows = await database.transaction(PLAN, async (tx, rows) => {
    await bill(tx, "committed", "1");
    const part = nested(tx, (inner) => bill(inner, "behind a savepoint", "1").then(() => execute(inner, "SELECT 1/0")));
    await assert.rejects(part);
    return rows;
  });
  assert.deepEqual(rows, [{ word: "first" }]);

  const thrown = database.transaction(PLAN, (tx) => bill(tx, "thrown", "1").then(() => assert.fail("as planned")));
  await assert.rejects(thrown, /as planned/);

  for (const ending of ["COMMIT", "ROLLBACK"]) {
    for (const isNested of [false, true]) {
      const ended = database.transaction(PLAN, async (tx) => {
        await bill(tx, `before ${ending}`, "1");
        await (isNested ? nested(tx, (inner) => execute(inner, ending)) : execute(tx, ending)).catch(() => {});
        await bill(tx, `after ${ending}`, "1").catch(() => {});
      });
      await assert.rejects(ended, /must not commit or roll back/);
    }
  }

  // The next transaction has the same connection.
  const [old] = await database.transaction(PLAN, async (tx) => [tx] as const);
  // Only our own refusal is kept from ending the process.
  const isRefusal = (error: Error) => `${error} ${error.cause}`.includes("the transaction of this event has ended");
  await database.transaction(PLAN, () => assert.rejects(bill(old, "too late", "1"), isRefusal));

  assert.deepEqual(await invoices(url), ["committed"]);
});

testEach("a handler that leaves statements behind commits nothing", async ({ url, database, bill }) => {
  for (const billsBefore of [0, 1]) {
    const left = database.transaction(PLAN, async (tx) => {
      if (billsBefore) await bill(tx, "before", "1");
      // Nobody catches the errors of this function, so a refusal would end the process.
      void (async () => {
        await bill(tx, "debit", "1");
        await bill(tx, "credit", "1");
      })();
    });
    await assert.rejects(left, /returned while its statements were still running/);
  }
  assert.deepEqual(await invoices(url), []);
});

testEach("the process survives the loss of idle and busy connections", async ({ url, database, bill }) => {
  const others = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
  const lost = database.transaction(PLAN, async (tx) => {
    await database.transaction(PLAN, async () => {});
    await sql(url, `SELECT pg_terminate_backend(pid, 60000) ${others}`);
    await bill(tx, "lost", "1");
  });
  await assert.rejects(lost);
  await database.transaction(PLAN, (tx) => bill(tx, "afterwards", "1"));
  assert.deepEqual(await invoices(url), ["afterwards"]);
});

test("pg: a handler can use callbacks, but cannot give its client away", async (t) => {
  const { url, database, close } = pgLibrary(await newDatabase(INVOICE));
  t.after(close);
  const INSERT = "INSERT INTO invoice (event_id, order_id) VALUES ($1, '1')";
  await database.transaction(PLAN, (tx) => new Promise((resolve) => tx.query(INSERT, ["awaited"], resolve)));
  const left = database.transaction(PLAN, async (tx) => tx.query(INSERT, ["left"], () => {}));
  await assert.rejects(left, /still running/);
  await assert.rejects(
    database.transaction(PLAN, async (tx) => tx.release()),
    /nor close or release it/,
  );
  assert.deepEqual(await invoices(url), ["awaited"]);
});

test("pg: a handler that does not wait for a stream, whose rows cause writes, commits nothing", async (t) => {
  const { url, database, bill, close } = pgLibrary(await newDatabase(INVOICE));
  t.after(close);
  const stream = (tx: pg.PoolClient) => tx.query(new pg.Query("SELECT pg_sleep(0.05)"));
  const left = database.transaction(PLAN, async (tx) => {
    await bill(tx, "half", "1");
    stream(tx).on("row", () => bill(tx, "for a row", "1"));
  });
  await assert.rejects(left, /still running/);
  await database.transaction(PLAN, (tx) => bill(tx, "awaited", "1").then(() => once(stream(tx), "end")));
  const broken = database.transaction(PLAN, (tx) => once(tx.query(new pg.Query("SELECT 1/0")), "end"));
  await assert.rejects(broken, /division by zero/);
  assert.deepEqual(await invoices(url), ["awaited"]);
});

test("Drizzle: handlers get the relations from where version 1.0 keeps them", async (t) => {
  const db = drizzle(await newDatabase(INVOICE), { schema: { invoice: pgTable("invoice", { event_id: text() }) } });
  t.after(() => db.$client.end());
  const session = db._.session as { schema?: unknown };
  Object.assign(session, { relations: session.schema, schema: undefined });
  assert.deepEqual(await withDrizzle.database(db).transaction(PLAN, (tx) => tx.query.invoice.findMany()), []);
});

test("an adapter refuses the object of another library", () => {
  assert.throws(() => withPg.database(new pg.Client() as never), /expected a Pool/);
  assert.throws(() => withDrizzle.database(new pg.Pool() as never), /drizzle-orm\/node-postgres/);
  assert.throws(() => withPrisma.database(new pg.Pool() as never), /PrismaClient/);
});
