import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { runInThisContext } from "node:vm";
import { type Event, Rejected } from "waljet";
import { Dispatcher } from "./dispatcher.js";
import { pgLibrary, testEach } from "./libraries.js";
import { gate, INVOICE, invoices, newDatabase, sql, until } from "./servers.js";

const OPEN_TRANSACTIONS = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in%'";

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
      "rejected in a group": () => Promise.any([Promise.reject(new Error("first")), Promise.reject(new Rejected())]),
      hostile: () => Promise.reject(new Proxy({}, { get: () => assert.fail("it was read") })),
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
    const withStack = async (type: string) => {
      const { stack = "", ...answer } = await dispatcher.run(type);
      assert.match(stack, /^ +at .*tasks\.js/);
      assert.doesNotMatch(stack, /sold out|no total/);
      return answer;
    };
    assert.deepEqual(await withStack("thrown"), failed("thrown", "no stock: sold out"));
    assert.deepEqual(await dispatcher.run("no error"), failed("no error", "null"));
    assert.deepEqual(await withStack("own network"), failed("own network", "broken pipe"));
    assert.deepEqual(await withStack("rejected"), { task: "rejected", outcome: "rejected", reason: "no total" });
    assert.equal((await dispatcher.run("rejected in a group")).outcome, "rejected");
    assert.equal((await dispatcher.run("hostile")).outcome, "failed");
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

testEach("a handler that has timed out loses its connection, and keeps its place until it ends", (library) =>
  Dispatcher.with(library, { concurrency: 1 }, async (dispatcher) => {
    const { url, bill } = library;
    const { worker, requests } = dispatcher;
    const [opened, open] = gate();
    let late: Promise<unknown> | undefined;
    let signal: AbortSignal | undefined;
    worker.on("next", (event, tx) => bill(tx, event.id, "1"));
    worker.on(
      "stuck",
      (event, tx) => {
        signal = event.signal;
        late = opened.then(() => bill(tx, "late", "1"));
        return late;
      },
      { timeout: 50 },
    );
    await dispatcher.start();
    assert.equal((await dispatcher.run("stuck")).outcome, "timed_out");
    assert.deepEqual([signal?.aborted, worker.alive(), requests.at(-1)?.concurrency], [true, false, 0]);
    assert.equal((await dispatcher.run("too early", "next")).outcome, "returned");
    await until("its transaction has ended", async () => (await sql(url, OPEN_TRANSACTIONS)).length === 0);

    open();
    await assert.rejects(late ?? Promise.resolve());
    await until("the worker is alive", () => worker.alive());
    assert.equal((await dispatcher.run("next")).outcome, "done");
    assert.deepEqual(await invoices(url), ["next"]);
  }),
);

test("a handler without a transaction claims its event once, or the library does", async (t) => {
  const library = pgLibrary(await newDatabase(INVOICE));
  t.after(() => library.close());
  await Dispatcher.with(library, {}, async (dispatcher) => {
    const { url, bill } = library;
    const options = { transaction: false } as const;
    let afterTimeout: Promise<void> | undefined;
    dispatcher.worker
      .on("plain", async () => assert.deepEqual(await sql(url, OPEN_TRANSACTIONS), []), options)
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

testEach("a handler without a transaction reads without claiming, and is done after its transaction", (library) =>
  Dispatcher.with(library, {}, async (dispatcher) => {
    const { url, bill, execute } = library;
    const options = { transaction: false } as const;
    const calls: string[] = [];
    dispatcher.worker
      .on("writes", (event) => event.read((tx) => bill(tx, event.id, "1")), options)
      .on(
        "reads",
        async (event) => {
          calls.push(event.id);
          for (const n of [1, 2]) assert.equal(await event.read((tx) => execute(tx, "SELECT 1").then(() => n)), n);
          throw new Error("the provider is down");
        },
        options,
      )
      .on(
        "late",
        (event) => event.transaction((tx) => bill(tx, event.id, "1")).then(() => assert.fail("late")),
        options,
      );
    await dispatcher.start();

    // With the code 25006, the dispatcher would take the failure for an outage.
    const { sqlstate, reason } = await dispatcher.run("writes");
    assert.equal(sqlstate, undefined);
    assert.match(reason ?? "", /cannot write in event.read\(\).*read-only transaction/);
    assert.equal((await dispatcher.run("reads")).reason, "the provider is down");
    assert.equal((await dispatcher.run("old", "reads")).outcome, "returned");
    assert.deepEqual(await dispatcher.run("late"), { task: "late", outcome: "done" });
    assert.match(dispatcher.log.at(-1) ?? "", /^(?!.*attempt).*event late .* is done.*: late; .*event\.read\(\)/);
    assert.deepEqual([calls, await claims(url), await invoices(url)], [["reads"], ["late"], ["late"]]);
  }),
);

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
      isLastAttempt: false,
    };
    const expected = [{ name: "Zoë" }, null, undefined].map((data, n) => ({ ...common, data, payload: payloads[n] }));
    assert.deepEqual(seen, expected);
  });
});

test("a stack trace has a frame of the service, however deep in a library the error is", async (t) => {
  const library = pgLibrary(await newDatabase());
  t.after(() => library.close());
  const filename = `/app/node_modules/${"orm/".repeat(30)}index.js`;
  const descend = runInThisContext("(function f(n) { if (n) f(n - 1); else throw new Error(); })", { filename });
  const later = runInThisContext("() => new Promise((_, fail) => setImmediate(() => fail(new Error())))", { filename });
  await Dispatcher.with(library, {}, async (dispatcher) => {
    const writeInvoice = () => descend(60);
    dispatcher.worker.on("deep", writeInvoice).on("callback", later);
    await dispatcher.start();
    const { stack = "" } = await dispatcher.run("deep");
    assert.match(stack, /^ +at f .*\n {4}\.\.\.\n.*at writeInvoice /s);
    assert.ok(stack.length <= 4000);
    assert.match((await dispatcher.run("callback")).stack ?? "", /was added\n +at .*tasks\.js/);
  });
});
