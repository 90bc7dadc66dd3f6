/** The ways in which Prisma lets a statement leave its transaction. */

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { PrismaPg } from "@prisma/adapter-pg";
import { Worker } from "waljet";
import { database } from "waljet/prisma";
import { PrismaClient } from "./generated/client/client.js";
import { otherDriver } from "./libraries.js";
import { INVOICE, invoices, newDatabase, sql } from "./servers.js";

const PLAN = { first: "SELECT 1", timeout: 120_000 };
const ORDERS = `
  CREATE TABLE orders (id serial PRIMARY KEY, total integer NOT NULL);
  CREATE TABLE line (id serial PRIMARY KEY, order_id integer NOT NULL);
  INSERT INTO orders VALUES (1, 0)`;

const pgDriver = (url: string) => new PrismaPg({ connectionString: url });

async function open(t: TestContext, driver = pgDriver): Promise<{ url: string; prisma: PrismaClient }> {
  const url = await newDatabase(INVOICE, ORDERS);
  const prisma = new PrismaClient({ adapter: driver(url) });
  t.after(() => prisma.$disconnect());
  return { url, prisma };
}

const invoice = (eventId: string) => ({ data: { eventId, orderId: "1" } });

for (const [name, driver] of Object.entries({ Prisma: pgDriver, "Prisma with another driver": otherDriver })) {
  test(`${name}: a failed handler leaves nothing of a nested write, or of a batch`, async (t) => {
    const { url, prisma } = await open(t, driver);
    const adapter = database(prisma);
    let write: Promise<unknown> | undefined;
    const nested = adapter.transaction(PLAN, async (tx) => {
      const data = { total: { increment: 1 }, lines: { create: [{}, {}] } };
      write = tx.order.upsert({ where: { id: 1 }, create: { total: 1 }, update: data }).catch(() => {});
      await tx.order.findUniqueOrThrow({ where: { id: 404 } });
    });
    await assert.rejects(nested, { code: "P2025" });
    await write;
    assert.deepEqual([await sql(url, "TABLE orders"), await sql(url, "TABLE line")], [[{ id: 1, total: 0 }], []]);

    const batch = (tx: Pick<PrismaClient, "invoice" | "$transaction">, id: string) =>
      tx.$transaction([tx.invoice.create(invoice(id)), tx.invoice.count()]);
    const failed = adapter.transaction(PLAN, (tx) => batch(tx, "failed").then(() => assert.fail("as planned")));
    await assert.rejects(failed, /as planned/);
    assert.equal((await adapter.transaction(PLAN, (tx) => batch(tx, "done")))[1], 1);
    assert.deepEqual(await invoices(url), ["done"]);
  });
}

test("Prisma: an extension that moves operations out of the transaction is refused", async (t) => {
  const { url, prisma } = await open(t);
  const setTenant = () => prisma.$executeRaw`SELECT set_config('app.tenant', 'acme', true)`;
  const inBatch = async ({ args, query }: { args: never; query(args: never): unknown }) =>
    (await prisma.$transaction([setTenant(), query(args) as never]))[1];
  const extended = (query: object) => database(prisma.$extends({ query } as never) as unknown as PrismaClient);

  const refused: [object, RegExp][] = [
    [{ $allOperations: inBatch }, /runs raw queries outside/],
    [{ $allModels: { $allOperations: inBatch } }, /runs Order.findMany outside/],
    [{ invoice: { findMany: () => prisma.invoice.findMany() } }, /runs Invoice.findMany outside/],
  ];
  for (const [query, problem] of refused) {
    const started = new Worker("billing", extended(query)).on("order.created", () => {}).run();
    await assert.rejects(started, new RegExp(`${problem.source}.*\nhint: .*around`));
  }

  const onlyWrites = extended({ invoice: { create: inBatch } });
  assert.equal(await onlyWrites.check?.(), undefined);
  await assert.rejects(
    onlyWrites.transaction(PLAN, (tx) => tx.invoice.create(invoice("escaped"))),
    /runs Invoice.create outside/,
  );

  const harmless = database(
    prisma.$extends({ query: { invoice: { create: ({ args, query }) => query({ ...args, ...invoice("changed") }) } } }),
  );
  assert.equal(await harmless.check?.(), undefined);
  await harmless.transaction(PLAN, (tx) => tx.invoice.create(invoice("given")));
  assert.deepEqual(await invoices(url), ["changed"]);
});

test("Prisma: the service keeps its own transactions, its isolation level and $disconnect", async (t) => {
  const url = await newDatabase(INVOICE);
  const prisma = new PrismaClient({ adapter: pgDriver(url), transactionOptions: { isolationLevel: "Serializable" } });
  t.after(() => prisma.$disconnect());
  const adapter = database(prisma);
  const failed = adapter.transaction(PLAN, async (tx) => {
    await prisma.$transaction((own) => own.invoice.create(invoice("own")), { maxWait: 60_000, timeout: 60_000 });
    await tx.invoice.create(invoice("handler's"));
    throw new Error("as planned");
  });
  await assert.rejects(failed, /as planned/);
  assert.deepEqual(await invoices(url), ["own"]);

  await assert.rejects(
    adapter.transaction(PLAN, () => prisma.$disconnect()),
    /was disconnected while a handler ran/,
  );
  const levels = await adapter.transaction(PLAN, (tx) => tx.$queryRaw`SHOW transaction_isolation`);
  assert.deepEqual(levels, [{ transaction_isolation: "serializable" }]);
});

test("Prisma: an extension of $transaction cannot move the handler to another connection, or hide its error", async (t) => {
  const { url, prisma } = await open(t);
  type Run = () => Promise<unknown>;
  const extensions = [
    (run: Run) => run().catch(run),
    (run: Run) => run().catch(() => {}),
    (run: Run) => prisma.$transaction(async () => {}).then(run),
  ];
  for (const extension of extensions) {
    const $transaction = (...args: [never]) => extension(() => prisma.$transaction(...args));
    const adapter = database(prisma.$extends({ client: { $transaction } }) as unknown as PrismaClient);
    let calls = 0;
    const attempt = adapter.transaction(PLAN, async (tx) => {
      await tx.invoice.create(invoice(`call ${++calls}`));
      if (calls === 1) throw new Error("a conflict");
    });
    await assert.rejects(attempt, (error: Error) => `${error} ${error.cause}`.includes("a conflict"));
    assert.deepEqual([calls, await invoices(url)], [1, []]);
    const count = await adapter.transaction({ ...PLAN, first: "DELETE FROM orders" }, (tx) => tx.order.count());
    assert.equal(count, 0, "the handler sees what the first statement has done");
    await sql(url, "INSERT INTO orders VALUES (1, 0)");
  }
});

test("Prisma: an operation that is not awaited fails the attempt, however late its statement comes", async (t) => {
  const { url, prisma } = await open(t);
  // The engine in Rust also takes its own time between a call and its statement.
  const slow = prisma.$extends({ query: { $allOperations: ({ args, query }) => sleep(20).then(() => query(args)) } });
  for (const name of ["ClientEngine", "LibraryEngine"]) {
    Object.assign(Reflect.get(prisma, "_engine"), { name });
    const adapter = database(slow);
    const left = adapter.transaction(PLAN, async (tx) => void tx.invoice.create(invoice("left")).catch(() => {}));
    await assert.rejects(left, /still running/);
    assert.equal(adapter.poolUsage?.() !== undefined, name === "ClientEngine", "only this engine gets a loan");
  }
  assert.deepEqual(await invoices(url), []);
});
