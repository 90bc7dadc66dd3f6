/** A call that looks like a mistake gets a warning, or an error that says what to do. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { publish, publishMany, RetryLater, Worker } from "waljet";
import { withClock } from "waljet/testing";
import { pgLibrary } from "./libraries.js";
import { newDatabase, OUTBOX, PACKAGE, sql, TIMERS } from "./servers.js";
import { watchWarnings } from "./warnings.js";

test("an event that the stream cannot store is committed, with a warning", async (t) => {
  const { url, transaction, close } = pgLibrary(await newDatabase(OUTBOX, TIMERS));
  t.after(close);
  // Only PostgreSQL's blanks make it too large.
  const [warning, data] = [watchWarnings(t), Array(40_000).fill(1)];
  await transaction(async (tx) => {
    await publish(tx, "scan.unknown", 1, data);
    await sql(url, "COMMENT ON SCHEMA waljet IS '[waljet.max_message waljet: 100000]'");
    await publish(tx, "scan.fits", 1, '",'.repeat(33_000));
    assert.equal(warning(), "");
    await publishMany(tx, [{ type: "scan.many", aggregateId: 1, data }]);
    assert.match(warning(), /scan.many is too large for the stream, whose limit is 100000 bytes/);
    await publish(tx, "scan.later", 1, data, { delay: 5000 });
    assert.match(warning(), /scan.later is too large/);
  });
  assert.equal((await sql(url, "SELECT id FROM outbox")).length, 3);
});

test("a type or a time that means something else is refused, unless it may be meant", async (t) => {
  const [warning, tx] = [watchWarnings(t), { query: async () => ({ rows: [] }) }];
  for (const [type, options, words] of [
    ["order.>", {}, /wildcard/],
    ["cart.Cart.filled", {}, /first part once/],
    ["cart.filled", { headers: { "Event-Type": "paid" } }, /changes the type/],
    ["a.b ", {}, /white space/],
    ["cart.left", { delay: Date.now() }, /looks like a timestamp/],
    ["invoice.due", { every: "1M" }, /M means minutes/],
  ] as const) {
    await assert.rejects(publish(tx, type, 1, null, options), words);
  }
  await publish(tx, "order.order", 1, null, { headers: { "Event-Type": "order" }, every: "1 Month" });
  assert.equal(warning(), "");
  await publish(tx, "cart.left", 1, null, { delay: 86_400 });
  assert.match(warning(), /means 86.4 s/);
  assert.equal(new RetryLater(7200).delay, 7200);
  assert.match(warning(), /not seconds/);
});

test("usual numbers of seconds get a warning in each option of time, and round milliseconds get none", (t) => {
  const warning = watchWarnings(t);
  const database = { transaction: () => assert.fail() };
  const uses = [
    (backoff: number) => new Worker("units", database, { backoff }),
    (retryFor: number) => new Worker("units", database, { retryFor }),
    (timeout: number) => new Worker("units", database).on("order.created", () => {}, { timeout }),
    (after: number) => new RetryLater(after),
  ];
  for (const use of uses) {
    // A warning comes once in a process, so no other test may use these numbers.
    for (const seconds of [4, 5, 45, 90, 240, 900, 43_200]) {
      use(seconds);
      assert.match(warning(), /not seconds/, `${use} with ${seconds}`);
    }
    for (const milliseconds of [100, 250, 1500, 3000, 60_000, 3_600_000]) use(milliseconds);
    assert.equal(warning(), "");
  }
});

test("seconds as a timeout, and a handler after the declaration, get a warning", async (t) => {
  const warning = watchWarnings(t);
  const schema = readFileSync(join(PACKAGE, "../../schema/consumers.sql"), "utf8");
  const { database, close } = pgLibrary(await newDatabase(schema));
  t.after(close);
  const worker = new Worker("late", database, { timeout: 1800, start: "new" }).on("order.created", () => {});
  assert.match(warning(), /option timeout is 1800, which means 1.8 s/);
  await worker.declare();
  worker.on("order.paid", () => {});
  assert.match(warning(), /order.paid after declare/);
});

test("the clock of a test says that it needs waljet's own outbox", async (t) => {
  const { db, close } = pgLibrary(await newDatabase("CREATE TABLE outbox (id serial, topic text)", TIMERS));
  t.after(close);
  await withClock(db, async (clock) => {
    await publish(db, "order.overdue", 1, null, { delay: 1000, alone: true });
    await assert.rejects(clock.advance(1000), /With a table of your own/);
  });
});
