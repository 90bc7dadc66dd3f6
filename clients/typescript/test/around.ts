/** What stands between an event and its handler: the wrapper, the context and the schema. */

import assert from "node:assert/strict";
import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { type Event, Rejected, type Wrapper } from "waljet";
import { z } from "zod";
import { Dispatcher } from "./dispatcher.js";
import { pgLibrary } from "./libraries.js";
import { INVOICE, invoices, newDatabase } from "./servers.js";

test("an event is done only if the wrapper has awaited one successful call", async (t) => {
  const library = pgLibrary(await newDatabase(INVOICE));
  t.after(() => library.close());
  const failure = new Error("no stock");
  const wrappers: Record<string, [Wrapper<unknown>, string, RegExp]> = {
    plain: [(_, call) => call(), "done", /^$/],
    "failing, swallowed": [(_, call) => call().catch((error) => assert.equal(error, failure)), "failed", /^no stock$/],
    "failing, replaced": [(_, call) => call().catch(() => Promise.reject(new Rejected("never"))), "rejected", /never/],
    never: [() => {}, "failed", /has not called/],
    twice: [(_, call) => call().then(() => call().catch(() => {})), "failed", /twice/],
    unawaited: [(_, call) => void call(), "failed", /returned before the handler/],
  };
  const broken = () => assert.fail("the logger is broken");
  t.mock.method(process, "emitWarning", () => {});
  await Dispatcher.with(library, { logger: { info: broken, warn: async () => broken() } }, async (dispatcher) => {
    dispatcher.worker
      .around((event, call, tx) => wrappers[(event as Event).id]?.[0](event, call, tx))
      .on("order.created", async (event, tx) => {
        await library.bill(tx, event.id, "1");
        if (event.id.startsWith("failing")) throw failure;
      });
    await dispatcher.start();
    for (const [id, [, outcome, reason]] of Object.entries(wrappers)) {
      const answer = await dispatcher.run(id, "order.created");
      assert.equal(answer.outcome, outcome, id);
      assert.match(answer.reason ?? "", reason);
    }
    assert.deepEqual(await invoices(library.url), ["plain"]);
  });
});

test("each handler begins with the context in which the worker was started", async (t) => {
  const library = pgLibrary(await newDatabase());
  const tenant = new AsyncLocalStorage<string>();
  t.after(() => {
    tenant.disable();
    return library.close();
  });
  // A library with callbacks calls `work` in the context of its connection, which outlives the event.
  const connection = tenant.run("start", () => new AsyncResource("connection"));
  const database: typeof library.database = {
    transaction: (plan, work) =>
      library.database.transaction(plan, (...parameters) => connection.runInAsyncScope(work, null, ...parameters)),
  };
  await Dispatcher.with({ url: library.url, database }, { concurrency: 2 }, async (dispatcher) => {
    const seen: unknown[] = [];
    dispatcher.worker.on("order.created", async (event) => {
      seen.push(tenant.getStore());
      tenant.enterWith(event.id);
      await nextTurn();
      tenant.enterWith(event.id);
    });
    await tenant.run("start", () => dispatcher.start());
    await Promise.all(["a", "b", "c", "d", "e", "f"].map((id) => dispatcher.run(id, "order.created")));
    assert.deepEqual(new Set(seen), new Set(["start"]));
  });
});

test("a handler gets the output of its schema, and a payload that does not fit is rejected", async (t) => {
  const library = pgLibrary(await newDatabase());
  t.after(() => library.close());
  await Dispatcher.with(library, {}, async (dispatcher) => {
    const schema = z.object({ lines: z.array(z.object({ price: z.string().transform(BigInt) })) });
    const prices: (bigint | undefined)[] = [];
    const errors: unknown[] = [];
    dispatcher.worker
      .around((_, call) => call().catch((error) => errors.push(error)))
      .on("one", ({ data, signal }) => signal.aborted || prices.push(data.lines[0]?.price), { schema })
      .on("many", (events) => prices.push(...events.map(({ data }) => data.lines[0]?.price)), { schema, batch: 2 })
      .on("call", ({ data, read }) => read(() => prices.push(data.lines[0]?.price)), { schema, transaction: false });
    await dispatcher.start();
    for (const type of ["one", "many", "call"]) {
      await dispatcher.run(`good ${type}`, type, [{ payload: '{"lines": [{"price": "7"}]}' }]);
      const { outcome, reason } = await dispatcher.run(`bad ${type}`, type, [{ payload: '{"lines": [{"price": 7}]}' }]);
      assert.equal(outcome, "rejected");
      assert.match(reason ?? "", /data\.lines\.0\.price: /);
    }
    assert.match((await dispatcher.run("text", "one", [{ payload: "<" }])).reason ?? "", /it is not JSON/);
    assert.deepEqual([prices, errors.length], [[7n, 7n, 7n], 4]);
  });
});
