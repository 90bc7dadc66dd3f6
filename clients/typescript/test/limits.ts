/** What a worker tells the dispatcher about limits and retries. The dispatcher does all the counting. */

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { type TestContext, test } from "node:test";
import pg from "pg";
import { publish, Rejected, RetryLater, Worker, type WorkerOptions } from "waljet";
import { database } from "waljet/pg";
import { handle, published } from "waljet/testing";
import { Dispatcher } from "./dispatcher.js";
import { pgLibrary, testEach } from "./libraries.js";
import { gate, invoices, newDatabase, PACKAGE, sql, until } from "./servers.js";

const DAY = 24 * 3600 * 1000;

const nothing = () => {};

async function withWorker(
  t: TestContext,
  options: WorkerOptions,
  body: (dispatcher: Dispatcher<pg.PoolClient>, url: string) => Promise<void>,
): Promise<void> {
  const library = pgLibrary(await newDatabase());
  t.after(() => library.close());
  await Dispatcher.with(library, options, (dispatcher) => body(dispatcher, library.url));
}

test("all types of one handler have its limits under one name", (t) =>
  withWorker(t, { fair: true }, async (dispatcher) => {
    dispatcher.worker
      .on(["user.created", "order.*"], nothing, { rate: "600/min", maxRunning: 4, per: "tenant" })
      .on("mail.sent", nothing, { rate: " 10 " as string });
    await dispatcher.start();
    const plain = { timeout_ms: 30_000, batch: 1 };
    const shared = { ...plain, name: "order.*, user.created", rate: "600/min", max_running: 4, per: "tenant" };
    assert.equal(dispatcher.requests[0]?.fair, true);
    assert.deepEqual(dispatcher.requests[0]?.handlers, [
      { types: ["user.created"], ...shared },
      { types: ["mail.sent"], ...plain, rate: "10/s" },
      { types: ["order.*"], ...shared },
    ]);
  }));

test("a failing event is tried for three days, unless the user has set attempts or retryFor", async (t) => {
  const cases: [WorkerOptions, sent: unknown[], declared: number][] = [
    [{}, [3 * DAY, undefined], 15],
    [{ attempts: 5 }, [undefined, 5], 5],
    [{ retryFor: 1000 }, [1000, undefined], 15],
    [{ retryFor: 1000, attempts: 5 }, [1000, 5], 5],
  ];
  for (const [options, sent, attempts] of cases) {
    await withWorker(t, options, async (dispatcher, url) => {
      dispatcher.worker.on("order.created", nothing);
      await dispatcher.start();
      assert.deepEqual([dispatcher.requests[0]?.retry_for_ms, dispatcher.requests[0]?.attempts], sent);
      assert.deepEqual(await sql(url, "SELECT attempts FROM declared LIMIT 1"), [{ attempts }]);
    });
  }
});

test("a worker runs nothing for a dispatcher with a lower revision", async (t) => {
  for (const revision of [5, undefined]) {
    await withWorker(t, {}, async (dispatcher) => {
      const calls: string[] = [];
      const ended = dispatcher.worker.on("order.created", (event) => calls.push(event.id)).run();
      const message = new RegExp(`the dispatcher has revision ${revision ?? 1} .* 6\nhint: run \`waljet init\``);
      const refused = assert.rejects(ended, message);
      await until("it asks", () => dispatcher.requests.length);
      dispatcher.revision = 7;
      assert.equal((await dispatcher.run("higher", "order.created")).outcome, "done");
      dispatcher.revision = revision;
      assert.equal((await dispatcher.run("lower", "order.created")).outcome, "returned");
      await refused;
      assert.equal(calls.length, 1);
    });
  }
});

testEach("RetryLater rolls back, is no failure in the log, and reaches a test", (library) =>
  Dispatcher.with(library, {}, async (dispatcher) => {
    const { url, db, bill } = library;
    const otherCopy: { RetryLater: typeof RetryLater } = createRequire(import.meta.url)(`${PACKAGE}/dist/cjs/index.js`);
    assert.notEqual(otherCopy.RetryLater, RetryLater);
    const later = new RetryLater(5000);
    const billAndThrow = (error: Error) => (tx: Parameters<typeof bill>[0]) =>
      bill(tx, "undone", "1").then(() => Promise.reject(error));
    dispatcher.worker
      .around((_, call) => call().catch(nothing))
      .on("mail.plain", (_, tx) => billAndThrow(later)(tx))
      .on("other copy", (_, tx) => billAndThrow(new otherCopy.RetryLater(5000))(tx))
      .on("group", (_, tx) => billAndThrow(new AggregateError([new Error("first"), later]))(tx))
      .on("batch", (_, tx) => billAndThrow(later)(tx), { batch: 2 })
      .on("call", () => Promise.reject(later), { transaction: false })
      .on("own transaction", (event) => event.transaction(billAndThrow(later)), { transaction: false })
      .on("rejected", () => Promise.reject(new AggregateError([later, new Rejected()])));
    await dispatcher.start();

    for (const task of ["mail.plain", "other copy", "group", "batch", "call", "own transaction"]) {
      const { reason, ...answer } = await dispatcher.run(task, task, task === "batch" ? [{}, {}] : [{}]);
      assert.deepEqual(answer, { task, outcome: "retry_later", retry_after_ms: 5000, pause: false });
      assert.ok(reason);
    }
    assert.doesNotMatch(dispatcher.log.join(), /retry|attempt/i);
    assert.equal((await dispatcher.run("rejected")).outcome, "rejected");

    const events = await published(db, () => publish(db, "mail.plain", 1, null, { alone: true }));
    await assert.rejects(handle(dispatcher.worker, events), { name: "RetryLater", delay: 5000, pause: false });
    assert.deepEqual([await invoices(url), await sql(url, "TABLE claimed")], [[], []]);
  }),
);

/** The clock stands still, so that no task goes back only because it has waited. */
function stopClock(t: TestContext): void {
  const now = performance.now();
  t.mock.method(performance, "now", () => now);
}

test("a pause takes the handler's other tasks back with it, and leaves those of other handlers", (t) =>
  withWorker(t, { concurrency: 1 }, async (dispatcher) => {
    const { requests } = dispatcher;
    const [opened, open] = gate();
    t.after(open);
    const refused = () => opened.then(() => Promise.reject(new RetryLater(1000, { pause: true })));
    dispatcher.worker.on(["mail.sent", "sms.*"], refused).on("order.created", nothing);
    await dispatcher.start();
    stopClock(t);

    const types = ["mail.sent", "sms.*", "order.created", "mail.sent", ...Array(4).fill("order.created")];
    for (const [n, type] of types.entries()) dispatcher.send(`${n}`, type);
    await until("it has them all", () => requests.at(-1)?.working.length === types.length);
    open();
    assert.equal((await dispatcher.answer("2")).outcome, "done");
    const first = requests.find(({ answers }) => answers.length > 0);
    assert.deepEqual(
      first?.answers.map(({ task, outcome, pause }) => [task, outcome, pause]),
      [
        ["0", "retry_later", true],
        ["1", "returned", undefined],
        ["3", "returned", undefined],
      ],
    );
  }));

test("a recall takes back the tasks that wait, but not those that come with it", (t) =>
  withWorker(t, { concurrency: 1 }, async (dispatcher) => {
    const [opened, open] = gate();
    t.after(open);
    dispatcher.worker.on("slow", () => opened);
    await dispatcher.start();
    stopClock(t);

    dispatcher.send("running", "slow");
    dispatcher.send("waiting", "slow");
    dispatcher.send("new", "slow", [{}], { recall: true });
    assert.equal((await dispatcher.answer("waiting").finally(open)).outcome, "returned");
    for (const task of ["running", "new"]) assert.equal((await dispatcher.answer(task)).outcome, "done");
  }));

test("RetryLater takes the odd values that providers give", (t) => {
  t.mock.method(Date, "now", () => Date.parse("2026-01-05T10:00:00Z"));
  const delays: [number | string | Date, number][] = [
    [0.2, 1],
    [-5, 0],
    [Number.POSITIVE_INFINITY, 30 * DAY],
    ["5", 5000],
    [" 1.5 ", 1500],
    ["-1", 0],
    ["99999999999", 30 * DAY],
    ["Mon, 05 Jan 2026 10:00:07 GMT", 7000],
    [new Date("2026-01-05T10:01:00Z"), 60_000],
    [new Date(0), 0],
  ];
  for (const [after, delay] of delays) assert.equal(new RetryLater(after).delay, delay, String(after));
  for (const after of [null, undefined, Number.NaN, true, "", "retry in 5", "0x10", new Date(Number.NaN), [5]]) {
    assert.throws(() => new RetryLater(after as never), /^TypeError: the time of RetryLater is .*, expected milli/s);
  }
});

test("a limit that cannot be read is refused where it is written", () => {
  const worker = (options: WorkerOptions = {}) => new Worker("billing", database(new pg.Pool()), options);
  const on = (options: object) => () => worker().on("a.b", nothing, options);
  for (const rate of ["", "0/s", "-1/s", "1.5/s", "10/", "10/w", "10/2s", "1000000000/s", 0, 0.5, true, ["1/s"]]) {
    assert.throws(on({ rate }), /option rate is .*, expected a whole number/);
  }
  for (const value of [0, -1, 1.5, true, "4", 4n, Number.NaN, 366 * DAY]) {
    assert.throws(on({ maxRunning: value }), /option maxRunning is .*, expected a whole number from 1 to 1000000$/);
    assert.throws(() => worker({ retryFor: value as never }), /option retryFor is .*, expected milliseconds from 1/);
  }
  assert.throws(on({ per: "user" }), /option per is 'user', expected "tenant"/);
  assert.throws(() => worker({ fair: "false" as never }), /option fair is 'false', expected true or false/);

  // @ts-expect-error: the types refuse it, too
  assert.throws(() => worker().on("a.b", nothing, { rate: "10/sec" }), /option rate/);
  // @ts-expect-error: the types refuse it, too
  assert.throws(() => worker().on("a.b", nothing, { rate: "1.5/s", transaction: false }), /option rate/);
  const [count, { MAIL_RATE }] = [Number("10"), process.env];
  worker()
    .on("a.b", nothing, { rate: MAIL_RATE })
    .on("a.c", nothing, { rate: MAIL_RATE ?? "999999999/h", batch: 2 })
    .on("a.d", nothing, { rate: `${count}/m` });
});
