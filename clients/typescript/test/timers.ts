import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import pg from "pg";
import { cancel, type PublishOptions, publish, publishMany, type Queryable, Worker } from "waljet";
import { forbidPublishingAlone, published, withClock } from "waljet/testing";
import { pgLibrary, testEach } from "./libraries.js";
import { newDatabase, OUTBOX, sql, TIMERS } from "./servers.js";
import { watchWarnings } from "./warnings.js";

const HOUR = 3600 * 1000;

/** Returns a pool whose role has only the privileges of a producer, and can read the outbox for its tests. */
async function producer(t: TestContext) {
  const url = await newDatabase(OUTBOX, TIMERS);
  const role = `producer_of_${new URL(url).pathname.slice(1)}`;
  await sql(
    url,
    `CREATE ROLE ${role} LOGIN; GRANT USAGE ON SCHEMA waljet TO ${role}; GRANT SELECT, INSERT ON outbox TO ${role};
     GRANT SELECT, INSERT, UPDATE, DELETE ON waljet.timer TO ${role}`,
  );
  const library = pgLibrary(url.replace("postgres@", `${role}@`));
  t.after(() => library.close());
  const set = (type: string, options: PublishOptions) =>
    library.transaction((tx) => publish(tx, type, 1, null, options));
  return { ...library, set };
}

testEach("a timer is set, replaced, kept and cancelled with the caller's transaction", async (library) => {
  const { url, db, transaction } = library;
  const set = (options: PublishOptions, data?: unknown) =>
    transaction((tx) => publish(tx, "order.line.late", 42, data, options));
  const remove = (key?: string) => transaction((tx) => cancel(tx, "order.line.late", 42n, { key }));
  const undo = (work: (tx: Queryable) => Promise<unknown>) =>
    assert.rejects(
      transaction((tx) => work(tx).then(() => assert.fail("undone"))),
      /undone/,
    );
  await assert.rejects(
    set({ delay: 0 }),
    /could not use timers: .*\nhint: timers need waljet's current schema: run `waljet init`/,
  );
  await sql(url, "CREATE SCHEMA waljet");
  await assert.rejects(remove(), /hint: timers need waljet's current schema/);
  await sql(url, TIMERS);

  await withClock(db, async (clock) => {
    const details = { tenantId: "acme", schemaVersion: 2, headers: { From: "Zoë" } };
    const old = await set({ delay: 0, tenantId: "acme" });
    const id = await set({ at: "2130-01-05T11:00:00+01:00", replace: true, ...details }, ["it's $1", "\\"]);
    assert.notEqual(id, old);
    assert.equal(await set({ at: new Date(0), replace: false, tenantId: "acme" }), id);
    await set({ delay: HOUR, key: "other" });
    await undo((tx) => publish(tx, "order.line.late", 42, null, { delay: 1 }));
    await undo((tx) => cancel(tx, "order.line.late", 42));
    assert.deepEqual([await remove("other"), await remove("other")], [true, false]);

    const address = { type: "order.line.late", aggregateType: "order", aggregateId: "42", key: "" };
    const dueAt = new Date("2130-01-05T10:00:00Z");
    assert.deepEqual(await clock.timers(), [{ id, ...address, ...details, dueAt, data: ["it's $1", "\\"] }]);
    await set({ at: new Date(0), replace: true, ...details }, "due");
    assert.deepEqual(await sql(url, "TABLE outbox"), []);
    const fired = (await clock.advance(0)).map(({ data, tenantId, schemaVersion, headers }) => {
      return { data, tenantId, schemaVersion, headers: { From: headers.From } };
    });
    assert.deepEqual([fired, await remove()], [[{ data: "due", ...details }], false]);
  });
});

test("a delay counts from the call on the database's clock, and a text keeps its microseconds", async (t) => {
  const { url, transaction, set } = await producer(t);
  t.mock.method(Date, "now", () => 0);
  await transaction(async (tx) => {
    const client = tx as pg.PoolClient;
    const { rows } = await client.query("SELECT pg_sleep(0.01), (clock_timestamp() + '1 h')::text AS earliest");
    await publish(tx, "order.overdue", 1, null, { delay: HOUR });
    const check = "SELECT due_at BETWEEN $1 AND clock_timestamp() + '1 h' AS fits FROM waljet.timer";
    assert.deepEqual((await client.query(check, [rows[0].earliest])).rows, [{ fits: true }]);
  });
  await set("order.overdue", { at: "2130-01-05 05:00:00.123456-0500" });
  assert.equal((await sql(url, "SELECT FROM waljet.timer WHERE due_at = '2130-01-05T10:00:00.123456Z'")).length, 1);
});

test("a timer is not overtaken by a ROLLBACK, and is refused outside of a transaction like an event", async (t) => {
  const { url, db, set } = await producer(t);
  const client = new pg.Client(url);
  await client.connect();
  t.after(() => client.end());
  const id = await set("order.overdue", { delay: HOUR });
  await Promise.all([
    client.query("BEGIN"),
    cancel(client, "order.overdue", 1),
    publish(client, "order.lost", 1, null, { delay: 0 }),
    client.query("ROLLBACK"),
  ]);
  forbidPublishingAlone();
  t.after(() => forbidPublishingAlone(false));
  await assert.rejects(publish(db, "order.lost", 1, null, { delay: 0 }), { name: "PublishedAloneWarning" });
  assert.deepEqual(await sql(url, "SELECT id FROM waljet.timer"), [{ id }]);
});

test("a role that may not use timers learns the command for that", async (t) => {
  const url = await newDatabase(OUTBOX, TIMERS, "CREATE ROLE stranger LOGIN");
  const { transaction, close } = pgLibrary(url.replace("postgres@", "stranger@"));
  t.after(close);
  await assert.rejects(
    transaction((tx) => publish(tx, "order.overdue", 1, null, { delay: 0 })),
    /permission denied for schema waljet\nhint: .*waljet init --timers --producer ROLE/,
  );
});

test("a timer that is not clear is refused before a statement is sent", async () => {
  const tx = { query: () => assert.fail("a statement was sent") };
  const refused = (options: object, problem: RegExp) => assert.rejects(publish(tx, "a.b", 1, null, options), problem);
  for (const delay of [-1, Number.NaN, Number.POSITIVE_INFINITY, 1e15, "5", null, true, new Date()]) {
    await refused({ delay }, /option delay is .*, expected milliseconds/);
  }
  const texts = ["2030-01-05T10:00:00", "2030-01-05", "2030-02-30T10:00Z", "2030-13-01T10:00Z", "tomorrow", ""];
  for (const at of [...texts, new Date(Number.NaN), new Date(8e15), Date.now(), null]) {
    await refused({ at }, /option at is .*, expected a valid Date .* time zone/);
  }
  await refused({ delay: 0, at: new Date() }, /delay and at are both set/);
  await refused({ key: "" }, /option key is only for a timer/);
  await refused({ replace: false }, /option replace is only for a timer/);
  await refused({ delay: 0, table: "public.outbox" }, /option table is not for a timer/);
  await refused({ delay: 0, replace: "false" }, /option replace is 'false'/);
  await refused({ delay: 0, key: "a\0" }, /option key is/);
  await refused({ delay: 0, headers: { "Nats-Msg-Id": "1" } }, /reserved/);

  const event = { type: "a.b", aggregateId: 1 };
  await assert.rejects(
    publishMany(tx, [{ ...event, delay: 0 } as never]),
    /no timers, .* delay in event 0: call publish/,
  );
  await assert.rejects(publishMany(tx, [event], { at: new Date() } as never), /no timers, .* at in the options/);
  await assert.rejects(cancel(tx, "order", 1), /expected two parts/);
  await assert.rejects(cancel(tx, "a.b", undefined as never), /aggregateId is undefined/);
  await assert.rejects(cancel(tx, "a.b", 1, "first" as never), /expected options such as/);
});

test("a test's time fires its own timers in order, and its handlers can set and cancel others", async (t) => {
  const { db, database, set } = await producer(t);
  const worker = new Worker("billing", database)
    .on("order.paid", (_, tx) => cancel(tx, "order.overdue", 1))
    .on("report.due", (_, tx) => publish(tx, "report.due", 1, null, { delay: 10 * HOUR }));
  const types = (events: { type: string }[]) => events.map(({ type }) => type);
  await set("other.test", { delay: 0 });

  await withClock(db, async (clock) => {
    assert.deepEqual(await published(db, () => set("order.overdue", { delay: 24 * HOUR })), []);
    await set("order.paid", { delay: 15 * HOUR });
    await set("report.due", { delay: 10 * HOUR });
    assert.deepEqual(await clock.advance(10 * HOUR - 1, worker), []);
    await set("user.idle", { delay: 8 * HOUR });
    assert.deepEqual(types(await clock.timers()), ["report.due", "order.paid", "user.idle", "order.overdue"]);

    const fired = await published(db, () => clock.advance(15 * HOUR, [worker]));
    assert.deepEqual(types(fired), ["report.due", "order.paid", "user.idle", "report.due"]);
    assert.deepEqual(types(await clock.timers()), ["report.due"]);
    await assert.rejects(clock.advance(-1), /the time of advance\(\) is -1/);
  });
});

test("a job that sets the same time again fires once for each step, also in a test's transaction", async (t) => {
  const { url, database, transaction } = await producer(t);
  const at = new Date(Date.now() + HOUR);
  const tonight = (tx: Queryable) => publish(tx, "report.due", 1, null, { at });
  const worker = new Worker("billing", database).on("report.due", (_, tx) => tonight(tx));
  const rolledBack = transaction((tx) =>
    withClock(tx, async (clock) => {
      await tonight(tx);
      const counts = [];
      for (const step of [24 * HOUR, 1, 24 * HOUR]) {
        counts.push((await clock.advance(step, worker, tx as pg.PoolClient)).length);
      }
      assert.deepEqual(counts, [1, 0, 1]);
      throw new Error("the end of the test");
    }),
  );
  await assert.rejects(rolledBack, /the end of the test/);
  assert.deepEqual(await sql(url, "SELECT id FROM waljet.timer UNION SELECT id FROM outbox"), []);
});

test("a repeating timer fires at each of its times, for each tenant", async (t) => {
  const { db, set } = await producer(t);
  await withClock(db, async (clock) => {
    const tenants = async (hours: number) => (await clock.advance(hours * HOUR)).map((event) => event.tenantId);
    const id = await set("report.due", { every: "1 day", tenantId: "acme" });
    await set("report.due", { every: 36 * HOUR, tenantId: "globex" });
    assert.equal(await set("report.due", { every: 24 * HOUR, zone: "UTC", tenantId: "acme" }), id);
    assert.deepEqual([await tenants(23), await tenants(25)], [[], ["acme", "globex", "acme"]]);
    await assert.rejects(cancel(db, "report.due", 1), /several tenants/);
    assert.equal(await cancel(db, "report.due", 1, { tenantId: "acme" }), true);
    assert.deepEqual(await tenants(24), ["globex"]);
  });
  await assert.rejects(set("report.due", { every: "0 3 * * *" }), /expected a text such as "1 day"/);
  await assert.rejects(set("report.due", { every: "1 day", delay: 1 }), /delay and every are both set/);
  await assert.rejects(set("report.due", { zone: "UTC", delay: 1 }), /expected every beside it/);
});

test("a schedule that replaces another one gets a warning", async (t) => {
  const { set } = await producer(t);
  const warning = watchWarnings(t);
  for (const every of ["1 day", "24 hours"]) await set("digest.due", { every });
  assert.equal(warning(), "");
  assert.match(await set("digest.due", { every: "1 week" }), /^[\da-f-]{36}$/);
  assert.match(warning(), /it had other times/);
});

test("a handler that sets its timer again without a delay ends the test", async (t) => {
  const { db, database, set } = await producer(t);
  const worker = new Worker("billing", database).on("it.loops", (_, tx) =>
    publish(tx, "it.loops", 1, null, { delay: 0 }),
  );
  const looping = withClock(db, (clock) => set("it.loops", { delay: 0 }).then(() => clock.advance(0, worker)));
  await assert.rejects(looping, /timer it.loops of 1 has fired 1000 times/);
});
