/** What the events of a group do not share. The conformance suite tests groups with a real dispatcher. */

import assert from "node:assert/strict";
import { test } from "node:test";
import pg from "pg";
import { type HandlerOptions, Worker } from "waljet";
import { database } from "waljet/pg";
import { Dispatcher } from "./dispatcher.js";
import { testEach } from "./libraries.js";
import { invoices } from "./servers.js";

test("a group that cannot work is refused where it is written", () => {
  const on = (options: HandlerOptions) => () =>
    new Worker("billing", database(new pg.Pool())).on("order.created", () => {}, options as never);
  for (const group of [0, 1001, 1.5]) assert.throws(on({ group }), /option group is .*, expected/);
  for (const other of [{ transaction: false }, { batch: 5 }, { rate: "1/s" }, { maxRunning: 1 }]) {
    assert.throws(on({ group: 20, ...other }), new RegExp(`both group and ${Object.keys(other)}`));
  }
});

testEach("in a group, the tx of an earlier event is refused, and the answer names the event that failed", (library) =>
  Dispatcher.with(library, {}, async (dispatcher) => {
    let first: Parameters<typeof library.bill>[0] | undefined;
    dispatcher.worker.on(
      "order.created",
      (event, tx) => {
        first ??= tx;
        return library.bill(event.id === "late" ? first : tx, event.id, "1");
      },
      { group: 20 },
    );
    await dispatcher.start();
    const { event, reason } = await dispatcher.run("1", "order.created", [{ id: "a" }, { id: "late" }, { id: "b" }]);
    assert.equal(event, 1);
    assert.match(reason ?? "", /the transaction of this event has ended/);
    assert.equal((await dispatcher.run("2", "order.created", [{ id: "a" }, { id: "b" }])).outcome, "done");
    assert.deepEqual(await invoices(library.url), ["a", "b"]);
  }),
);
