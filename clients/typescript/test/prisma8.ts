/** What only Prisma 8 has. It also takes part in all tests of `testEach`. */

import assert from "node:assert/strict";
import { test } from "node:test";
import postgres from "@prisma/orm-postgres/runtime";
import pg from "pg";
import { publish, Worker } from "waljet";
import { database } from "waljet/prisma";
import { contract } from "./prisma8-contract.js";
import { INVOICE, invoices, newDatabase, OUTBOX, sql } from "./servers.js";

const PLAN = { first: "SELECT current_setting('transaction_isolation') AS level", timeout: 120_000 };

test("Prisma 8: a handler has the client's pool, cursors and isolation level, but not its time limit", async (t) => {
  const url = await newDatabase(OUTBOX, INVOICE);
  const pool = new pg.Pool({ connectionString: url, max: 1 });
  t.after(() => pool.end());
  const transactionOptions = { isolationLevel: "Serializable", timeout: 1 } as const;
  const adapter = database(postgres({ contract, pg: pool, cursor: { batchSize: 1 }, transactionOptions }));
  const [late, unread] = await adapter.transaction(PLAN, async (tx, rows) => {
    assert.deepEqual(rows, [{ level: "serializable" }]);
    await tx.execute(tx.raw.sql`SELECT pg_sleep(0.01)`.affectedCount().build());
    const { Invoice } = tx.orm.public;
    await Promise.all(["a", "b"].map((eventId) => Invoice.create({ eventId, orderId: "1" })));
    await Invoice.where({ eventId: "b" }).updateAndCount({ orderId: "2" });
    await publish(tx, "invoice.created", "a");
    const orders = [];
    for await (const { orderId } of Invoice.all()) orders.push(orderId);
    assert.deepEqual(orders, ["1", "2"]);
    assert.equal((await Invoice.all()).length, 2);
    return [Invoice, Invoice.all()] as const;
  });
  await assert.rejects(async () => await late.where({ eventId: "a" }).deleteAndCount(), /this event has ended/);
  await assert.rejects(async () => await unread, /this event has ended/);
  assert.deepEqual(await invoices(url), ["a", "b"]);
  assert.deepEqual(await sql(url, "SELECT aggregate_id FROM outbox"), [{ aggregate_id: "a" }]);
  assert.equal(adapter.poolUsage?.()?.pool, pool);
});

test("Prisma 8: a transaction of the service stays its own, also within a handler", async (t) => {
  const url = await newDatabase(INVOICE);
  const db = postgres({ contract, url, verifyContractSignature: false });
  t.after(() => db.close());
  const failing = database(db).transaction(PLAN, async (tx) => {
    await tx.orm.public.Invoice.create({ eventId: "of the handler", orderId: "1" });
    await db.transaction((own) => own.orm.public.Invoice.create({ eventId: "own", orderId: "1" }));
    throw new Error("as planned");
  });
  await assert.rejects(failing, /as planned/);
  assert.deepEqual(await invoices(url), ["own"]);
});

test("Prisma 8: a worker refuses a client with a single connection", async (t) => {
  const client = new pg.Client(await newDatabase());
  t.after(() => client.end());
  const worker = new Worker("billing", database(postgres({ contract, pg: client, verifyContractSignature: false })));
  await assert.rejects(worker.on("a.b", () => {}).declare(), /expected a url or a Pool/);
});
