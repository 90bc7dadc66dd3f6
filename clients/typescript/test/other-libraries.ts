/** A quick test of each adapter that the conformance suite runs only in its long form. */

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { type TestContext, test } from "node:test";
import knex from "knex";
import { CamelCasePlugin, Kysely, sql as kyselySql, PostgresDialect } from "kysely";
import pg from "pg";
import postgres from "postgres";
import { cancel, type Database, publish, publishMany, type Queryable, Worker } from "waljet";
import * as withKnex from "waljet/knex";
import * as withKysely from "waljet/kysely";
import * as withPostgres from "waljet/postgres";
import { handle, published, withClock } from "waljet/testing";
import { block, NODE_PAGE } from "./manual.js";
import { INVOICE, invoices, newDatabase, OUTBOX, PACKAGE, run, sql, TIMERS, tool, until } from "./servers.js";

interface Library<Tx> {
  db: Queryable;
  database: Database<Tx>;
  /** Runs a transaction as a service does, without waljet. */
  transaction<T>(work: (tx: Tx) => Promise<T>): Promise<T>;
  /** Each library has its own, because a place in the code warns only once. */
  publishAlone(): Promise<unknown>;
  bill(tx: Tx, eventId: string): PromiseLike<unknown>;
  execute(tx: Tx, statement: string): PromiseLike<unknown>;
  /** Runs `work` behind a savepoint, if the library has a way to do so. */
  nested?(tx: Tx, work: (tx: Tx) => Promise<unknown>): Promise<unknown>;
  /** Ends the transaction with the library's own method, if it has one. */
  rollBack?(tx: Tx): unknown;
}

const PLAN = { first: "SELECT ARRAY[true, false] AS is_new", timeout: 120_000 };

/** Each pool has one connection, so that a connection which is not given back stops the test. */
async function check<Tx extends Queryable>(t: TestContext, url: string, library: Library<Tx>): Promise<void> {
  const { db, database, transaction, bill, execute, nested, rollBack, publishAlone } = library;
  const attempt = (work: (tx: Tx) => unknown, plan = PLAN) => database.transaction(plan, async (tx) => work(tx));
  const step = (name: string, expected: string[], body: () => Promise<unknown>) =>
    t.test(name, async () => {
      await sql(url, "TRUNCATE invoice");
      await body();
      assert.deepEqual(await invoices(url), expected);
    });

  await step("a handler that returns is committed", ["committed"], async () => {
    const rows = await database.transaction(PLAN, async (tx, rows) => {
      await bill(tx, "committed");
      const fail = async (inner: Tx) => bill(inner, "behind a savepoint").then(() => execute(inner, "SELECT 1/0"));
      if (nested) await assert.rejects(nested(tx, fail), /division by zero/);
      return rows;
    });
    assert.deepEqual(rows, [{ is_new: [true, false] }]);
  });

  await step("a handler cannot commit a part of its work", [], async () => {
    const swallow = (action: (tx: Tx) => unknown) =>
      attempt(async (tx) => {
        await bill(tx, "a part");
        await Promise.allSettled([(async () => action(tx))()]);
      });
    await assert.rejects(
      swallow((tx) => execute(tx, "COMMIT")),
      /must not commit or roll back/,
    );
    await assert.rejects(
      swallow((tx) => execute(tx, "SELECT 1/0")),
      /has caught the error/,
    );
    if (rollBack) await assert.rejects(swallow(rollBack), /must not commit or roll back/);
    await assert.rejects(
      attempt((tx) => void bill(tx, "not awaited").then()),
      /still running/,
    );
    const [old] = (await attempt((tx) => [tx])) as [Tx];
    await attempt(() => assert.rejects(async () => bill(old, "too late")));
  });

  await step("a connection that hangs or breaks is replaced", ["afterwards"], async () => {
    const others = "FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()";
    const controller = new AbortController();
    const plan = { ...PLAN, signal: controller.signal };
    const hanging = assert.rejects(
      attempt((tx) => execute(tx, "SELECT pg_sleep(600)"), plan),
      /given up/,
    );
    await until("the handler sleeps", async () => (await sql(url, `SELECT ${others} AND wait_event = 'PgSleep'`))[0]);
    controller.abort(new Error("given up"));
    await hanging;
    const lost = attempt(async (tx) => {
      await sql(url, `SELECT pg_terminate_backend(pid, 60000) ${others}`);
      await bill(tx, "lost");
    });
    await assert.rejects(lost, /lost the connection/);
    await attempt((tx) => bill(tx, "afterwards"));
  });

  await step("publish belongs to the transaction, also without await", [], async () => {
    const pending: Promise<string>[] = [];
    const events = await published(db, async () => {
      const undone = transaction((tx) => publish(tx, "order.created", 1).then(() => assert.fail("as planned")));
      await assert.rejects(undone, /as planned/);
      await transaction(async (tx) => void pending.push(publish(tx, "order.created", 2, ["it's $1?", "\\"])));
      await Promise.all(pending);
      await transaction((tx) => publishMany(tx, [{ type: "order.paid", aggregateId: 3, data: "many" }]));
    });
    assert.deepEqual(
      events.map(({ aggregateId, data }) => [aggregateId, data]),
      [
        ["2", ["it's $1?", "\\"]],
        ["3", "many"],
      ],
    );
  });

  await step("timers are set and cancelled in the transaction, also without await", [], async () => {
    await sql(url, TIMERS);
    await withClock(db, async (clock) => {
      const pending: Promise<unknown>[] = [];
      const set = (tx: Tx, key: string) => publish(tx, "order.overdue", 1, key, { delay: 60_000, key });
      await transaction(async (tx) => void pending.push(set(tx, "it's $1?"), set(tx, "cancelled")));
      await transaction(async (tx) => void pending.push(cancel(tx, "order.overdue", 1, { key: "cancelled" })));
      const [id, , isCancelled] = await Promise.all(pending);
      const fired = (await clock.advance(60_000)).map((event) => [event.id, event.data]);
      assert.deepEqual([isCancelled, fired], [true, [[id, "it's $1?"]]]);
    });
  });

  await step("publish warns only outside of a transaction", [], async () => {
    const warn = t.mock.method(process, "emitWarning", () => {});
    await transaction((tx) => publish(tx, "order.created", 1));
    await attempt((tx) => publish(tx, "order.created", 1));
    assert.equal(warn.mock.callCount(), 0);
    await publishAlone();
    assert.equal(warn.mock.callCount(), 1);
    warn.mock.restore();
  });

  await step("a test's own transaction is guarded", [], async () => {
    const [event] = await published(db, () => transaction((tx) => publish(tx, "order.created", 3)));
    const worker = new Worker("billing", database).on("order.created", async (_, tx) => {
      await bill(tx, "in a test");
      await execute(tx, "COMMIT");
    });
    await assert.rejects(
      transaction((tx) => handle(worker, event ? [event] : [], tx)),
      /must not commit or roll back/,
    );
  });
}

test("Kysely", async (t) => {
  const url = await newDatabase(OUTBOX, INVOICE);
  const pool = new pg.Pool({ connectionString: url, max: 1 });
  const settings = { dialect: new PostgresDialect({ pool }), plugins: [new CamelCasePlugin()] };
  const db = new Kysely<{ invoice: { eventId: string; orderId: string } }>(settings);
  t.after(() => pool.end());
  await check(t, url, {
    db,
    database: withKysely.database(db, pool),
    transaction: (work) => db.transaction().execute(work),
    publishAlone: () => publish(db, "order.created", 1),
    bill: (tx, eventId) => tx.insertInto("invoice").values({ eventId, orderId: "1" }).execute(),
    execute: (tx, statement) => kyselySql.raw(statement).execute(tx),
  });
});

test("Knex", async (t) => {
  const url = await newDatabase(OUTBOX, INVOICE);
  const db = knex({ client: "pg", connection: url, pool: { min: 0, max: 1 }, log: { warn() {} } });
  t.after(() => db.destroy());
  await check(t, url, {
    db,
    database: withKnex.database(db),
    transaction: (work) => db.transaction(work),
    publishAlone: () => publish(db, "order.created", 1),
    bill: (tx, eventId) => db("invoice").transacting(tx).insert({ event_id: eventId, order_id: "1" }),
    execute: (tx, statement) => tx.raw(statement),
    nested: (tx, work) => tx.transaction(work),
    rollBack: (tx) => tx.rollback(),
  });
});

test("Knex: savepoints that begin at once do not undo each other", async (t) => {
  const url = await newDatabase(INVOICE);
  const db = knex({ client: "pg", connection: url });
  t.after(() => db.destroy());
  await withKnex.database(db).transaction(PLAN, async (tx) => {
    const kept = tx.transaction(async (inner) => {
      await inner("invoice").insert({ event_id: "kept", order_id: "1" });
      await inner.raw("SELECT");
      await inner.raw("SELECT");
    });
    const undone = tx.savepoint((inner) => inner.raw("SELECT").then(() => assert.fail("as planned")));
    await Promise.all([kept, assert.rejects(undone, /as planned/)]);
  });
  assert.deepEqual(await invoices(url), ["kept"]);
});

test("Postgres.js", async (t) => {
  const url = await newDatabase(OUTBOX, INVOICE);
  const db = postgres(url, { fetch_types: false, transform: postgres.camel });
  t.after(() => db.end());
  await check(t, url, {
    db,
    database: withPostgres.database(db),
    transaction: async (work) => (await db.begin(async (tx) => ({ result: await work(tx) }))).result,
    publishAlone: () => publish(db, "order.created", 1),
    bill: (tx, eventId) => tx`INSERT INTO invoice ${tx({ eventId, orderId: "1" })}`,
    execute: (tx, statement) => tx`${tx.unsafe(statement)}`,
    nested: (tx, work) => tx.savepoint(work),
    rollBack: (tx) => tx.rollback(),
  });
});

test("the programs of docs/workers/frameworks/node.md for these libraries each write an invoice", async () => {
  const [folder, url] = [join(PACKAGE, "build/node"), await newDatabase(OUTBOX, INVOICE)];
  const ends = { kysely: "db.destroy()", knex: "db.destroy()", postgres: "sql.end()" };
  mkdirSync(folder, { recursive: true });
  for (const [name, end] of Object.entries(ends)) {
    const test = `
      import { handle, published } from "waljet/testing";
      await handle(worker, await published(${end.split(".")[0]}, placeOrder));
      await ${end};`;
    writeFileSync(join(folder, `${name}.ts`), block(NODE_PAGE, `"waljet/${name}"`) + test);
  }
  const compilerOptions = { strict: true, module: "nodenext", target: "es2026", types: ["node"], skipLibCheck: true };
  writeFileSync(join(folder, "tsconfig.json"), JSON.stringify({ compilerOptions }));
  await tool("tsc", [], folder);
  for (const name of Object.keys(ends)) {
    await run(process.execPath, [join(folder, `${name}.js`)], { env: { DATABASE_URL: url } });
  }
  assert.equal((await invoices(url)).length, 3);
});
