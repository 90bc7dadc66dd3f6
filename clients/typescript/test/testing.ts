import assert from "node:assert/strict";
import { publish, publishMany, Worker } from "waljet";
import { handle, published } from "waljet/testing";
import { testEach } from "./libraries.js";
import { invoices } from "./servers.js";

testEach("tests that run at once see only their own committed events", async ({ db, transaction }) => {
  const placeOrder = (id: number) =>
    published(db, async () => {
      await transaction((tx) => publish(tx, "order.created", id, { total: id }, { tenantId: "acme" }));
      const undone = transaction((tx) => publish(tx, "order.lost", id).then(() => assert.fail("undone")));
      await assert.rejects(undone, /undone/);
      await transaction((tx) => publish(tx, "order.paid", id));
    });
  const [first, second] = await Promise.all([placeOrder(1), placeOrder(2)]);
  for (const [id, events] of [first, second].entries()) {
    assert.deepEqual(
      events.map(({ type, aggregateId, tenantId, data }) => [type, aggregateId, tenantId, data]),
      [
        ["order.created", `${id + 1}`, "acme", { total: id + 1 }],
        ["order.paid", `${id + 1}`, null, null],
      ],
    );
  }
  assert.deepEqual(await published(db, () => {}), []);
});

testEach("a test runs the handlers with only the database", async ({ url, db, database, transaction, bill }) => {
  const batches: number[] = [];
  const worker = new Worker("billing", database)
    .on("order.*", (events) => batches.push(events.length), { batch: 2 })
    .on("order.created", (event, tx) => bill(tx, "created", "1").then(() => publish(tx, "invoice.sent", event.id)))
    .on("mail.*t", (event) => event.transaction((tx) => bill(tx, "mail", "1")), { transaction: false })
    .on("user.deleted", (_, tx) => bill(tx, "failed", "1").then(() => assert.fail("as planned")));
  const events = (...types: string[]) =>
    published(db, async () => {
      for (const type of types) await transaction((tx) => publish(tx, type, 1));
    });

  const given = await events("order.created", "order.a", "order.b", "order.c", "orderly.d", "mail.sent", "mail.other");
  const following = await published(db, () => handle(worker, given));
  assert.deepEqual([following.map(({ aggregateId }) => aggregateId), batches], [[given[0]?.id], [2, 1]]);
  await assert.rejects(handle(worker, await events("user.deleted")), /as planned/);

  const rolledBack = database.transaction({ first: "SELECT 1", timeout: 120_000 }, async (tx) => {
    const own = await published(tx, () => publish(tx, "order.created", 2));
    assert.equal((await published(tx, () => handle(worker, own, tx))).length, 1);
    throw new Error("the end of the test");
  });
  await assert.rejects(rolledBack, /the end of the test/);
  assert.deepEqual(await invoices(url), ["created", "mail"]);
});

testEach("a handler that fails in a worker fails in a test, also in the test's transaction", async (library) => {
  const { url, db, database, transaction, bill, execute } = library;
  const noTransaction = { transaction: false } as const;
  const worker = new Worker("billing", database)
    .on("it.commits", (_, tx) => bill(tx, "half", "1").then(() => execute(tx, "COMMIT").catch(() => {})))
    .on("it.swallows", (_, tx) => execute(tx, "SELECT 1/0").catch(() => {}))
    .on("it.forgets", (_, tx) => void bill(tx, "forgotten", "1").then(() => {}))
    .on("it.hangs", () => new Promise(() => {}), { timeout: 20 })
    .on("it.writes", (event) => event.read((tx) => bill(tx, "read", "1")), noTransaction)
    .on(
      "it.works",
      (event) => event.read(() => {}).then(() => event.transaction((tx) => bill(tx, "works", "1"))),
      noTransaction,
    );
  const problems = [/must not commit/, /caught the error/, /still running/, /timeout of 20 ms/, /read-only/];
  const types = ["commits", "swallows", "forgets", "hangs", "writes", "works"].map((name) => `it.${name}`);
  const newEvents = types.map((type) => ({ type, aggregateId: 1 }));
  const events = await published(db, () => transaction((tx) => publishMany(tx, newEvents)));

  const handleAll = async (tx?: Parameters<typeof bill>[0]) => {
    for (const [n, problem] of problems.entries()) {
      const isProblem = (error: Error) => problem.test(`${error.message} ${error.cause}`);
      await assert.rejects(handle(worker, events.slice(n, n + 1), tx), isProblem);
    }
    await handle(worker, events.slice(-1), tx);
  };
  await handleAll();
  await transaction((tx) => handleAll(tx as never));
  assert.deepEqual(await invoices(url), ["works", "works"]);
});
