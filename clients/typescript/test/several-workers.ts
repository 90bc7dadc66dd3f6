/** `run`, and what the workers of one process share. */

import assert from "node:assert/strict";
import { test } from "node:test";
import pg from "pg";
import { type Database, run, Worker, type WorkerOptions } from "waljet";
import { database } from "waljet/pg";
import { Dispatcher } from "./dispatcher.js";
import { pgLibrary } from "./libraries.js";
import { freePort, gate, newDatabase, until } from "./servers.js";

const nothing = () => {};

/** Returns a worker whose database never answers. */
function waiting(options: WorkerOptions = {}): Worker<string> {
  const silent: Database<string> = { transaction: () => new Promise(nothing) };
  return new Worker("billing", silent, options).on("a.b", nothing);
}

test("a worker that refuses to start ends the others", async (t) => {
  const library = pgLibrary(await newDatabase());
  t.after(() => library.close());
  const [good, bad] = [waiting(), new Worker("tracking", library.database).on("a.b", nothing)];
  await assert.rejects(run(good, bad), /tracking: could not call waljet.add_consumer/);
  await assert.rejects(run(new Worker("idle", library.database), good), /idle has no handler/);
  assert.equal(good.alive(), false);
});

test("a signal for one worker ends all, when their running handlers have finished", async (t) => {
  const library = pgLibrary(await newDatabase());
  t.after(() => library.close());
  await Dispatcher.with(library, { signals: [] }, async (dispatcher) => {
    const [[opened, open], [called, call]] = [gate(), gate()];
    dispatcher.worker.on("slow", () => Promise.all([call(), opened]));
    const ended = run(waiting({ signals: ["SIGUSR2"] }), dispatcher.worker).then(() => dispatcher.worker.alive());
    await until("it asks", () => dispatcher.requests.length);
    dispatcher.send("running", "slow");
    await called;
    // With a listener of the program, the signal is not raised again.
    process.once("SIGUSR2", nothing).emit("SIGUSR2", "SIGUSR2");
    await until("it says that it stops", () => dispatcher.requests.at(-1)?.concurrency === 0);
    open();
    assert.equal(await ended, false);
    assert.equal((await dispatcher.answer("running")).outcome, "done");
  });
});

test("what is no set of workers is refused", async () => {
  const worker = waiting();
  for (const workers of [[], [[worker]], [worker, undefined]]) {
    await assert.rejects(run(...(workers as never[])), /run\(\.\.\.workers\)/);
  }
  await assert.rejects(run(worker, worker), /the same worker twice/);
  assert.equal(worker.alive(), false);
});

test("a pool has to be large enough for all workers that use it", async (t) => {
  const url = await newDatabase();
  const [shared, own] = [new pg.Pool({ connectionString: url }), new pg.Pool({ connectionString: url })];
  t.after(() => Promise.all([shared.end(), own.end()]));
  await Dispatcher.with({ url, database: database(shared) }, {}, async (dispatcher) => {
    const nats = `127.0.0.1:${await freePort()}`;
    const firstWarning = async (name: string, pool: pg.Pool) => {
      const lines: string[] = [];
      const logger = { info: nothing, warn: (line: string) => lines.push(line) };
      const worker = new Worker(name, database(pool), { nats, logger }).on("a.b", nothing);
      void worker.run();
      return until("it warns", () => lines[0]).finally(() => worker.stop());
    };
    assert.match(await firstWarning("stopped", shared), /could not connect to NATS/);
    dispatcher.worker.on("a.b", nothing);
    await dispatcher.start();
    assert.match(await firstWarning("mail", own), /could not connect to NATS/);
    assert.match(await firstWarning("tracking", shared), /concurrency is 16 for billing's, tracking together/);
  });
});
