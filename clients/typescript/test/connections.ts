/** Connections that fail, hang or run out. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { type AddressInfo, createServer, type Socket } from "node:net";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import pg from "pg";
import { database } from "waljet/pg";
import { Dispatcher } from "./dispatcher.js";
import { pgLibrary, testEach } from "./libraries.js";
import { newDatabase, sql, until } from "./servers.js";

const BACKENDS = `SELECT pid FROM pg_stat_activity
  WHERE datname = current_database() AND backend_type = 'client backend' AND query ~ 'COMMIT|ROLLBACK'
    AND pid <> pg_backend_pid()`;

testEach("a connection on which a claim fails is replaced at once, unless another worker was first", (library) =>
  Dispatcher.with(library, {}, async (dispatcher) => {
    const { url } = library;
    dispatcher.worker.on("order.created", () => {});
    await dispatcher.start();
    const before = await sql(url, BACKENDS);
    assert.equal((await dispatcher.run("taken", "order.created")).sqlstate, "WJ001");
    assert.deepEqual([await sql(url, BACKENDS), before.length], [before, 1]);

    await sql(url, `INSERT INTO refused ${BACKENDS}`);
    assert.equal((await dispatcher.run("order.created")).outcome, "done");
    await until(
      "the old one is closed",
      async () => (await sql(url, `${BACKENDS} INTERSECT TABLE refused`)).length < 1,
    );
  }),
);

test("claims that keep failing are logged once, and so is their recovery", async (t) => {
  const library = pgLibrary(await newDatabase());
  t.after(() => library.close());
  await Dispatcher.with(library, {}, async (dispatcher) => {
    const aboutClaims = () => dispatcher.log.filter((line) => line.includes("claim"));
    const fail = async () => {
      dispatcher.requests.splice(1);
      assert.equal((await dispatcher.run("old", "order.created")).outcome, "returned");
    };
    dispatcher.worker.on("order.created", () => {});
    await dispatcher.start();
    await fail();
    assert.deepEqual(aboutClaims(), []);
    const now = performance.now.bind(performance);
    t.mock.method(performance, "now", () => now() + 5000);
    await fail();
    await fail();
    await dispatcher.run("order.created");
    assert.match(aboutClaims().join("\n"), /^.*cannot claim events.*a standby.*\n.*can claim events again$/);
  });
});

test("a connection that hangs while it is being opened gives up its place", async (t) => {
  const server = createServer().listen(0, "127.0.0.1");
  t.after(() => server.close());
  await once(server, "listening");
  const pool = new pg.Pool({ host: "127.0.0.1", port: (server.address() as AddressInfo).port, user: "a", max: 1 });
  const limit = new AbortController();
  const opening = database(pool).transaction(
    { first: "SELECT", timeout: 120_000, signal: limit.signal },
    async () => {},
  );
  const [socket] = (await once(server, "connection")) as [Socket];
  limit.abort();
  await Promise.all([assert.rejects(opening), once(socket.resume(), "close")]);
  assert.equal(pool.totalCount, 0);
});

test("a worker that gives up waiting spares a connection that the service has just begun to open", async (t) => {
  const pool = new pg.Pool({ connectionString: await newDatabase(), max: 1 });
  t.after(() => pool.end());
  const [taken, ofService, limit] = [await pool.connect(), pool.query("SELECT"), new AbortController()];
  const waiting = database(pool).transaction(
    { first: "SELECT", timeout: 120_000, signal: limit.signal },
    async () => {},
  );
  taken.release(true);
  await once(pool, "remove");
  await nextTurn();
  limit.abort();
  await Promise.all([ofService, assert.rejects(waiting)]);
});

test("a handler that waits for a second connection of a full pool is told so", async (t) => {
  const url = await newDatabase();
  const pool = new pg.Pool({ connectionString: url, max: 1 });
  t.after(() => pool.end());
  await Dispatcher.with({ url, database: database(pool) }, { concurrency: 1 }, async (dispatcher) => {
    dispatcher.worker.on("our timeout", () => pool.query("SELECT"), { timeout: 50 });
    dispatcher.worker.on("its timeout", () => {
      pool.options.connectionTimeoutMillis = 50;
      return pool.query("SELECT");
    });
    await dispatcher.start();
    for (const type of ["our timeout", "its timeout"]) {
      await until("the worker has a free place", () => dispatcher.worker.alive());
      assert.match((await dispatcher.run(type)).reason ?? "", /the pool has 1 connections.*second one: use tx/);
    }
  });
});

test("waiting for a connection does not count against the handler's timeout", async (t) => {
  const url = await newDatabase();
  const pool = new pg.Pool({ connectionString: url, max: 1 });
  t.after(() => pool.end());
  await Dispatcher.with({ url, database: database(pool) }, {}, async (dispatcher) => {
    dispatcher.worker.on("impatient", () => {}, { timeout: 1 });
    await dispatcher.start();
    const taken = await pool.connect();
    const answer = dispatcher.run("impatient");
    await until("it waits", () => dispatcher.requests.at(-1)?.working.length).finally(() => taken.release());
    assert.equal((await answer).outcome, "done");
  });
});
