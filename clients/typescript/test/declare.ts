/** A program that also publishes can wait until its types are declared. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { type Database, Worker } from "waljet";
import { testEach } from "./libraries.js";
import { freePort, PACKAGE, sql, until } from "./servers.js";

const SCHEMA = readFileSync(join(PACKAGE, "../python/src/waljet/schema.sql"), "utf8");

const nothing = () => {};
const silent = { info: nothing, warn: nothing };

testEach("declare stores the types", async (library) => {
  const { url, database } = library;
  const billing = new Worker("billing", database).on("order.*", nothing);
  await assert.rejects(billing.declare(), /hint: run `waljet init --consumer`/);
  await sql(url, `DROP TABLE outbox; ${SCHEMA}`);
  await billing.declare();
  assert.deepEqual(await sql(url, "SELECT pattern FROM waljet.consumer_type"), [{ pattern: "order.*" }]);
});

test("declare waits through an outage but not for NATS, and fails if the worker is stopped", async () => {
  const statements: string[] = [];
  let failures = 0;
  let isDown = true;
  const database: Database<null> = {
    async transaction({ first }, work) {
      if (isDown) throw new Error(`the database is down, try ${++failures}`);
      statements.push(first);
      return work(null, [{ subject: "nobody" }], nothing);
    },
  };
  const options = { logger: silent, signals: [], nats: `127.0.0.1:${await freePort()}` };
  const worker = new Worker("billing", database, { ...options, start: "first" });
  await assert.rejects(worker.declare(), /has no handler/);
  worker.on("order.*", nothing);

  const stopped = assert.rejects(worker.declare(), /was stopped before its types were declared/);
  await until("a try has failed", () => failures === 1);
  await worker.stop();
  await stopped;

  const running = worker.run();
  const declared = worker.declare();
  await until("another try has failed", () => failures > 1);
  isDown = false;
  await declared;
  assert.equal(statements.filter((statement) => statement.includes("add_consumer")).length, 1);
  await worker.stop();
  await running;
});
