/** Adapters that users write: they have only the method `transaction`. */

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import pg from "pg";
import type { Database } from "waljet";
import { Dispatcher } from "./dispatcher.js";
import { INVOICE, invoices, newDatabase, sql } from "./servers.js";

const BILL = "INSERT INTO invoice (event_id, order_id) VALUES ($1, '1')";

async function ownAdapter<Tx>(t: TestContext, txOf: (client: pg.PoolClient, pool: pg.Pool) => Tx) {
  const url = await newDatabase(INVOICE);
  const pool = new pg.Pool({ connectionString: url });
  t.after(() => pool.end());
  const database: Database<Tx> = {
    async transaction({ first }, work) {
      const client = await pool.connect();
      try {
        await client.query("BEGIN");
        const result = await work(txOf(client, pool), (await client.query(first)).rows);
        await client.query("COMMIT");
        return result;
      } finally {
        client.release(true);
      }
    },
  };
  return { url, database };
}

test("with an adapter of a user, the database refuses a handler's own commit", async (t) => {
  const library = await ownAdapter(t, (client) => client);
  await Dispatcher.with(library, {}, async (dispatcher) => {
    dispatcher.worker
      .on("commits", (event, tx) => tx.query(BILL, [event.id]).then(() => tx.query("COMMIT")))
      .on("swallows", (_, tx) => tx.query("SELECT 1/0").catch(() => {}))
      .on("works", (event, tx) => tx.query(BILL, [event.id]));
    await dispatcher.start();
    assert.equal((await dispatcher.run("commits")).sqlstate, "WJ003");
    assert.match((await dispatcher.run("swallows")).reason ?? "", /has caught the error of a statement/);
    assert.equal((await dispatcher.run("works")).outcome, "done");
    assert.deepEqual(await invoices(library.url), ["works"]);
  });
});

test("an adapter with an unknown kind of tx works without the guard, and the worker says so", async (t) => {
  const library = await ownAdapter(t, (client) => ({ bill: (id: string) => client.query(BILL, [id]) }));
  await Dispatcher.with(library, {}, async (dispatcher) => {
    dispatcher.worker.on("works", (event, tx) => tx.bill(event.id));
    await dispatcher.start();
    assert.equal((await dispatcher.run("works")).outcome, "done");
    assert.match(dispatcher.log[0] ?? "", /cannot keep a handler from committing tx/);
    assert.deepEqual(await invoices(library.url), ["works"]);
  });
});

test("an adapter whose tx is outside of its transaction is refused", async (t) => {
  const library = await ownAdapter(t, (_, pool) => pool);
  await Dispatcher.with(library, {}, async ({ worker }) => {
    await assert.rejects(worker.on("order.created", () => {}).run(), /do not run in the transaction.*\nhint: /);
    assert.deepEqual(await sql(library.url, "TABLE declared"), []);
  });
});
