import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import pg from "pg";
import { Worker, type WorkerOptions } from "waljet";
import { database } from "waljet/pg";
import { Dispatcher } from "./dispatcher.js";
import { pgLibrary, testEach } from "./libraries.js";
import { connectNats, freePort, gate, newDatabase, sql, startNats, until } from "./servers.js";

async function library(t: TestContext) {
  const opened = pgLibrary(await newDatabase());
  t.after(() => opened.close());
  return opened;
}

const nothing = () => {};

test("a worker declares its types, lists exact ones first, and follows a new subject", async (t) => {
  const { url, database } = await library(t);
  await Dispatcher.with({ url, database }, { attempts: 3, start: "new", timeout: 5000 }, async (dispatcher) => {
    dispatcher.worker.on(["order.*", "user.deleted"], nothing, { batch: 50 }).on("order.paid", nothing, { timeout: 7 });
    await dispatcher.start();
    assert.deepEqual(await sql(url, "TABLE declared LIMIT 1"), [
      { n: 1, name: "billing's", types: ["user.deleted", "order.paid", "order.*"], start: "new", attempts: 3 },
    ]);
    assert.deepEqual(dispatcher.requests[0]?.handlers, [
      { types: ["user.deleted"], name: "order.*, user.deleted", timeout_ms: 5000, batch: 50 },
      { types: ["order.paid"], timeout_ms: 7, batch: 1 },
      { types: ["order.*"], name: "order.*, user.deleted", timeout_ms: 5000, batch: 50 },
    ]);

    await sql(url, "UPDATE subject SET subject = 'restored'");
    dispatcher.reply("no JSON");
    dispatcher.reply('{"tasks": [], "revision": 6, "declare": true, "error": "as planned"}\n');
    await until("it asks there", () => dispatcher.requests.some(({ subject }) => subject === "restored"));
    assert.match(dispatcher.log.join("\n"), /could not read a reply.*\n.*refuses this worker: as planned/);
  });
});

test("tasks that wait go back, and a stopping worker finishes only those that run", async (t) => {
  await Dispatcher.with(await library(t), { concurrency: 1 }, async (dispatcher) => {
    const { worker, requests } = dispatcher;
    const [opened, open] = gate();
    t.after(open);
    const calls: string[] = [];
    worker.on("slow", (event) => calls.push(event.id) && opened, { timeout: 600_000 });
    assert.equal(worker.alive(), false);
    await dispatcher.start();

    dispatcher.send("running", "slow");
    assert.deepEqual(await dispatcher.run("waiting", "slow"), { task: "waiting", outcome: "returned" });
    assert.deepEqual(requests.at(-1)?.working, ["running"]);

    const stopped = worker.stop();
    await until("it says that it stops", () => requests.at(-1)?.concurrency === 0);
    assert.equal((await dispatcher.run("late", "slow")).outcome, "returned");
    assert.equal(worker.alive(), true);
    open();
    await stopped;
    assert.equal((await dispatcher.answer("running")).outcome, "done");
    assert.deepEqual([calls, worker.alive(), process.listenerCount("SIGTERM")], [["running"], false, 0]);
  });
});

test("answers that exceed max_payload are divided, and have only whole characters", async (t) => {
  await Dispatcher.with(await library(t), { concurrency: 40 }, async (dispatcher) => {
    const ids = Array.from({ length: 40 }, (_, n) => `${n}`);
    const [opened, open] = gate();
    let calls = 0;
    const fail = async () => {
      if (++calls === ids.length) open();
      await opened;
      throw new Error(`\0a${"😀".repeat(1000)}`);
    };
    dispatcher.worker.on("mail.sent", fail, { transaction: false });
    await dispatcher.start();
    for (const { outcome, reason } of await Promise.all(ids.map((id) => dispatcher.run(id, "mail.sent")))) {
      assert.equal(outcome, "failed");
      assert.match(reason ?? "", /^a😀{240,} … \ufffd😀{240,}$/u);
    }
  });
});

testEach(
  "a database without the functions ends the worker with the command that creates them",
  async ({ database }) => {
    const worker = new Worker("billing", database).on("order.created", nothing);
    await assert.rejects(
      worker.run(),
      /billing: could not call waljet.add_consumer: .*\nhint: run `waljet init --consumer`/,
    );
  },
);

test("a request has the option maxSilence", async (t) => {
  await Dispatcher.with(await library(t), { maxSilence: 20_000 }, async (dispatcher) => {
    dispatcher.worker.on("order.created", nothing);
    await dispatcher.start();
    assert.deepEqual([dispatcher.requests[0]?.max_silence_ms, dispatcher.worker.alive()], [20_000, true]);
  });
});

test("a worker says that its event loop was blocked, and that its pool is too small", async (t) => {
  await Dispatcher.with(await library(t), { concurrency: 11 }, async (dispatcher) => {
    dispatcher.worker.on("order.created", nothing);
    await dispatcher.start();
    assert.match(dispatcher.log[0] ?? "", /the pool has 10 connections, but concurrency is 11/);
    const now = performance.now.bind(performance);
    t.mock.method(performance, "now", () => now() + 7000);
    await until("it warns", () => dispatcher.log.some((line) => /event loop was blocked.*maxSilence/.test(line)));
    assert.doesNotMatch(dispatcher.log.join(), /no dispatcher answers/);
  });
});

test("a worker waits for servers that are down, and can be stopped meanwhile", async () => {
  const lines: string[] = [];
  const logger = { info: nothing, warn: (line: string) => lines.push(line) };
  const pool = new pg.Pool({ host: "127.0.0.1", port: await freePort() });
  const worker = new Worker("billing", database(pool), { logger }).on("order.created", nothing);
  const ended = worker.run();
  await until("it warns", () => lines.some((line) => /tries again: connect ECONNREFUSED/.test(line)));
  await Promise.all([worker.stop(), ended]);
});

test("the login of NATS comes from the URL, and one that cannot work ends the worker", async (t) => {
  const port = await freePort();
  const users = `{user: "a@b", password: "p/w"}, {user: deaf, password: x, permissions: {subscribe: {deny: ">"}}}`;
  await Dispatcher.with(await library(t), { nats: `nats://a%40b:p%2Fw@127.0.0.1:${port}` }, async ({ worker, log }) => {
    const logged = (text: string) => until(text, () => log.some((line) => line.includes(text)));
    void worker.on("order.created", nothing).run();
    await logged("could not connect to NATS, and tries again");
    const server = await startNats(port, `authorization {users: [${users}]}`);
    await logged("started");
    await server.stop("SIGKILL");
    await startNats(port, `authorization {users: [${users}]}`);
    await logged("connected to NATS at");
    await assert.rejects(connectNats(port), /Authorization/);
  });

  const { url, database } = await library(t);
  await Dispatcher.with({ url, database }, {}, async () => {
    const logger = { info: nothing, warn: nothing };
    const run = (login: string) =>
      new Worker("billing", database, { nats: `${login}@127.0.0.1:${port}`, logger }).on("a.b", nothing).run();
    await assert.rejects(run("deaf:wrong"), /could not connect to NATS: .*\nhint: check the login/);
    await assert.rejects(run("deaf:x"), /could not receive events from NATS: .*Permissions Violation/);
  });
});

test("wrong options are refused where they are written", async () => {
  const pool = new pg.Pool();
  const worker = (options: WorkerOptions = {}) => new Worker("billing", database(pool), options);
  assert.throws(() => new Worker("billing", pool as never), /expected an adapter/);
  assert.throws(() => worker({ concurrency: 1001 }), /concurrency is 1001, expected a whole number from 1 to 1000/);
  assert.throws(() => worker({ maxSilence: 30 }), /maxSilence is 30, expected milliseconds from 6000 to 3600000/);
  assert.throws(() => worker().on("error", nothing), /not an event emitter: .*around/);
  assert.throws(() => worker().on(["a.b", "completed"], nothing), /not an event emitter/);
  assert.throws(() => worker().on("a.b", nothing, { schema: {} as never }), /not a Standard Schema/);
  assert.throws(() => worker().around(nothing).around(nothing), /has a wrapper already/);
  worker().on("heartbeat", nothing);
  assert.throws(() => worker({ timeout: 2.5 }), /timeout is 2.5, expected milliseconds/);
  assert.throws(() => worker().on([], nothing), /expected one such as/);
  assert.throws(() => worker().on("a.b", nothing, { batch: 0 }), /batch is 0/);
  assert.throws(() => worker().on("a.b", nothing).on("a.b", nothing), /a.b has a handler already/);
  // @ts-expect-error: the types refuse it, too
  assert.throws(() => worker().on("a.b", nothing, { batch: 2, transaction: false }), /needs a transaction/);
  // @ts-expect-error: the types refuse it, too
  assert.throws(() => worker().on("a.b", { batch: 2 }, nothing), /options come last/);
  await assert.rejects(worker().run(), /has no handler/);
  await assert.rejects(
    worker({ nats: "http://a:secret@b" }).on("a.b", nothing).run(),
    /^(?!.*secret).*no list of URLs/,
  );
});
