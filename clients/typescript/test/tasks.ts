import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import pg from "pg";
import { type Event, Rejected } from "waljet";
import { database } from "waljet/pg";
import { Dispatcher } from "./dispatcher.js";
import { pgLibrary, testEach } from "./libraries.js";
import { INVOICE, invoices, newDatabase, sql, until } from "./servers.js";

const claims = async (url: string) => (await sql(url, "TABLE claimed")).map((row) => row.ticket);

testEach("the answer tells the event's fault from an outage", (library) =>
  Dispatcher.with(library, {}, async (dispatcher) => {
    const { url, bill, execute } = library;
    const busy = "FROM pg_stat_activity WHERE datname = current_database() AND state = 'idle in transaction'";
    const endings: Record<string, (tx: Parameters<typeof bill>[0]) => Promise<unknown>> = {
      done: async () => {},
      thrown: () => Promise.reject(new Error("no stock", { cause: new Error("sold\nout") })),
      "no error": () => Promise.reject(null),
      "own network": () => Promise.reject(Object.assign(new Error("broken pipe"), { code: "EPIPE" })),
      sql: (tx) => execute(tx, `SELECT 1/0 -- ${"long ".repeat(500)}`),
      rejected: () => Promise.reject(new Rejected("no total")),
      "lost in a pause": (tx) =>
        sql(url, `SELECT pg_terminate_backend(pid, 60000) ${busy}`).then(() => bill(tx, "", "")),
      "lost at the commit": () => sql(url, `SELECT pg_terminate_backend(pid, 60000) ${busy}`),
      "lost in a statement": (tx) => execute(tx, "SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(60)"),
    };
    for (const [type, ending] of Object.entries(endings)) {
      dispatcher.worker.on(type, (event, tx) => bill(tx, event.id, event.aggregateId).then(() => ending(tx)));
    }
    await dispatcher.start();

    const failed = (task: string, reason: string) => ({ task, outcome: "failed", reason });
    assert.deepEqual(await dispatcher.run("thrown"), failed("thrown", "no stock: sold out"));
    assert.deepEqual(await dispatcher.run("no error"), failed("no error", "null"));
    assert.deepEqual(await dispatcher.run("own network"), failed("own network", "broken pipe"));
    assert.deepEqual(await dispatcher.run("rejected"), { task: "rejected", outcome: "rejected", reason: "no total" });
    const { outcome, sqlstate, reason = "" } = await dispatcher.run("sql");
    assert.deepEqual([outcome, sqlstate], ["failed", "22012"]);
    assert.ok(reason.includes("division by zero") && reason.length <= 1000, reason);
    for (const lost of ["lost in a pause", "lost at the commit", "lost in a statement"]) {
      const answer = await dispatcher.run(lost);
      assert.ok(answer.outcome === "interrupted" || answer.sqlstate === "57P01", JSON.stringify(answer));
    }
    const old = await dispatcher.run("old", "done");
    assert.deepEqual([old.outcome, old.sqlstate], ["returned", "WJ002"]);
    assert.deepEqual(await dispatcher.run("done"), { task: "done", outcome: "done" });

    assert.deepEqual([await invoices(url), await claims(url)], [["done"], ["done"]]);
    assert.match(dispatcher.log.join("\n"), /event thrown \(thrown, attempt 3\): failed: no stock: sold out\n +at /);
  }),
);

testEach("with an inbox, a batch has only the events that are new", (library) =>
  Dispatcher.with(library, { inbox: true }, async (dispatcher) => {
    const batches: string[][] = [];
    dispatcher.worker.on("order.*", (events) => batches.push(events.map(({ id }) => id)), { batch: 10 });
    await dispatcher.start();
    await dispatcher.run("1", "order.*", [{ id: "a" }, { id: "it's \\" }]);
    await dispatcher.run("2", "order.*", [{ id: "b" }, { id: "it's \\" }, { id: "c" }, { id: "b" }]);
    await dispatcher.run("3", "order.*", [{ id: "a" }]);
    assert.deepEqual(batches, [
      ["a", "it's \\"],
      ["b", "c"],
    ]);
    assert.deepEqual(await claims(library.url), ["1", "2", "3"]);
  }),
);

testEach("a handler that has timed out commits nothing, whatever it does later", (library) =>
  Dispatcher.with(library, { concurrency: 1 }, async (dispatcher) => {
    const late: (() => Promise<unknown>)[] = [];
    dispatcher.worker.on(
      "stuck",
      async (event, tx) => {
        late.push(() => library.bill(tx, "late", "1"));
        await library.bill(tx, event.id, "1");
        await new Promise(() => {});
      },
      { timeout: 300 },
    );
    dispatcher.worker.on("next", (event, tx) => library.bill(tx, event.id, "1"));
    await dispatcher.start();
    // On a busy machine, the claim can be the part that is late.
    let tries = 0;
    await until("it times out", async () => (await dispatcher.run(`${++tries}`, "stuck")).outcome === "timed_out");
    assert.equal((await dispatcher.run("next")).outcome, "done");
    for (const write of late) await assert.rejects(write);
    assert.deepEqual(await invoices(library.url), ["next"]);
  }),
);

test("waiting for a connection is no attempt, and the handler does not run afterwards", async (t) => {
  const url = await newDatabase();
  const pool = new pg.Pool({ connectionString: url, max: 1 });
  t.after(() => pool.end());
  await Dispatcher.with({ url, database: database(pool) }, {}, async (dispatcher) => {
    const calls: string[] = [];
    dispatcher.worker.on("impatient", (event) => calls.push(event.id), { timeout: 50 });
    dispatcher.worker.on("patient", (event) => calls.push(event.id));
    await dispatcher.start();
    const taken = await pool.connect();
    const answer = await dispatcher.run("impatient").finally(() => taken.release());
    assert.equal(answer.outcome, "returned");
    assert.match(answer.reason ?? "", /the pool or the server has not answered within 50 ms/);
    await dispatcher.run("patient");
    assert.deepEqual([calls, await claims(url)], [["patient"], ["patient"]]);
  });
});

test("a handler without a transaction claims its event once, or the library does", async (t) => {
  const library = pgLibrary(await newDatabase(INVOICE));
  t.after(() => library.close());
  await Dispatcher.with(library, {}, async (dispatcher) => {
    const { url, bill } = library;
    const options = { transaction: false } as const;
    const open = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in%'";
    let afterTimeout: Promise<void> | undefined;
    dispatcher.worker
      .on("plain", async () => assert.deepEqual(await sql(url, open), []), options)
      .on("answer", (event) => event.transaction((tx) => bill(tx, event.id, "1")), options)
      .on("caught", (event) => event.transaction((tx) => tx.query("SELECT 1/0")).catch(() => {}), options)
      .on(
        "slow",
        (event) => {
          afterTimeout = once(event.signal, "abort").then(() => event.transaction((tx) => bill(tx, event.id, "1")));
          return afterTimeout;
        },
        { ...options, timeout: 20 },
      );
    await dispatcher.start();

    const outcomes = [];
    for (const type of ["plain", "answer", "caught", "slow"]) outcomes.push((await dispatcher.run(type)).outcome);
    outcomes.push((await dispatcher.run("old", "answer")).outcome);
    assert.deepEqual(outcomes, ["done", "done", "failed", "timed_out", "returned"]);
    await assert.rejects(afterTimeout ?? Promise.resolve(), /timeout of 20 ms/);
    assert.deepEqual([await claims(url), await invoices(url)], [["plain", "answer"], ["answer"]]);
  });
});

test("each event of a batch has its own payload and members", async (t) => {
  const library = pgLibrary(await newDatabase());
  t.after(() => library.close());
  await Dispatcher.with(library, {}, async (dispatcher) => {
    const seen: Event[] = [];
    dispatcher.worker.on("order.created", (events) => seen.push(...events), { batch: 3 });
    await dispatcher.start();
    const payloads = ['{"name":\n"Zoë"}', "", Buffer.from([0xff, 10, 0])].map((payload) => Buffer.from(payload));
    const messages = payloads.map((payload) => ({ payload, headers: { From: "Zoë" } }));
    await dispatcher.run("1", "order.created", messages);

    const common = {
      id: "1",
      type: "order.created",
      aggregateType: "order",
      aggregateId: "42",
      tenantId: null,
      schemaVersion: 2,
      headers: { From: "Zoë" },
      committedAt: new Date("2026-01-05T10:00:00.123Z"),
      attempt: 3,
    };
    const expected = [{ name: "Zoë" }, null, undefined].map((data, n) => ({ ...common, data, payload: payloads[n] }));
    assert.deepEqual(seen, expected);
  });
});
