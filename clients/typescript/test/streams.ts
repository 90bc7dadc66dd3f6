/** The option `stream`. The conformance suite has the real functions of the database, and a real dispatcher. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { publish, Worker } from "waljet";
import { handle, published } from "waljet/testing";
import { Dispatcher } from "./dispatcher.js";
import { pgLibrary, testEach } from "./libraries.js";
import { INVOICE, invoices, newDatabase, OUTBOX, sql, until } from "./servers.js";

/** In an outdated schema, the function has no parameter for the stream. */
const WITHOUT_STREAMS = `CREATE SCHEMA waljet;
  CREATE FUNCTION waljet.add_consumer(text, text[], text, integer) RETURNS text LANGUAGE sql RETURN 'first'`;

/** The name of the stream is the code of the error. */
const REFUSING = `CREATE OR REPLACE FUNCTION waljet.add_consumer(text, text[], text, integer, text, text[])
  RETURNS text LANGUAGE plpgsql AS $$ BEGIN RAISE 'told to refuse; to mend it: waljet consumers' USING ERRCODE = $5; END $$`;

const ACCEPTING = `CREATE OR REPLACE FUNCTION waljet.add_consumer(text, text[], text, integer, text, text[])
  RETURNS text LANGUAGE sql RETURN 'nobody.listens'`;

const nothing = () => {};

test("what cannot be the name of a stream is refused", () => {
  const database = { transaction: () => new Promise<never>(nothing) };
  for (const stream of ["", "a b", "a\n", "a\u00a0", "a\x7f", "\ud800", ...".*>/\\", "ü".repeat(128), 7, ["A"]]) {
    assert.throws(() => new Worker("tracking", database, { stream: stream as string }), /option stream is /);
  }
  new Worker("tracking", database, { stream: `it's-${"ü".repeat(125)}` });
});

testEach("an outdated schema and each refusal of the database end a worker", async ({ url, database }) => {
  const start = (stream: string) => new Worker("tracking", database, { stream }).on("shipment.*", nothing).run();
  await sql(url, WITHOUT_STREAMS);
  await assert.rejects(start("it's"), /\nhint: run `waljet init --consumer/);
  await sql(url, REFUSING);
  for (const [code, hint] of Object.entries({ WJ004: "option stream", WJ005: "role", WJ006: "remove" })) {
    await assert.rejects(start(code), new RegExp(`tracking: .*to mend it: waljet consumers.*\nhint: .*${hint}`));
  }
});

test("a worker names the stream without a dispatcher, and outlasts a later refusal", async (t) => {
  const library = pgLibrary(await newDatabase());
  t.after(() => library.close());
  await Dispatcher.with(library, { stream: "WJ004" }, async ({ worker, log }) => {
    const logged = (text: string) => until(text, () => log.some((line) => line.includes(text)));
    await sql(library.url, ACCEPTING);
    void worker.on("shipment.*", nothing).run();
    await logged("started");
    await sql(library.url, REFUSING);
    const now = performance.now.bind(performance);
    // Less than the silence after which the worker would blame its own event loop.
    t.mock.method(performance, "now", () => now() + 4000);
    await logged('no dispatcher answers for stream "WJ004"; the stream has to exist');
    await logged("to mend it: waljet consumers");
    assert.equal(worker.alive(), true);
  });
});

test("a unit test plays the other service", async (t) => {
  const { url, db, database, transaction, bill, close } = pgLibrary(await newDatabase(OUTBOX, INVOICE));
  t.after(close);
  const worker = new Worker("packing", database, { stream: "ORDERS" });
  worker.on("order.paid", (event, tx) => bill(tx, event.id, event.aggregateId));
  const events = await published(db, () => transaction((tx) => publish(tx, "order.paid", 42)));
  await handle(worker, events);
  assert.deepEqual(await invoices(url), [events[0]?.id]);
});
