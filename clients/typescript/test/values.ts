/** A value arrives as it was meant, or the call fails. The conformance suite does the same with generated values. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { cancel, publish, publishMany, RetryLater, type Schema } from "waljet";
import { z } from "zod";
import { Dispatcher } from "./dispatcher.js";
import { pgLibrary } from "./libraries.js";
import { newDatabase } from "./servers.js";

const YEAR = 365 * 24 * 3600 * 1000;
const SENT = /a statement was sent/;

const tx = { query: () => assert.fail("a statement was sent") };

test("options in the place of the data, and a time in the place of the options, are refused", async () => {
  const later = new Date(Date.now() + 60_000);
  for (const data of [{ delay: 1000 }, { at: later }, { at: later.toJSON(), key: "a", tenantId: 7 }]) {
    await assert.rejects(publish(tx, "cart.abandoned", 1, data), /looks like the options of a timer/);
    await assert.rejects(publish(tx, "cart.abandoned", 1, data, {}), SENT);
  }
  for (const data of [{ at: new Date() }, { at: "home" }, { delay: 5, flight: "A1" }, { key: "a" }, { tenantId: 7 }]) {
    await assert.rejects(publish(tx, "flight.landed", 1, data), SENT);
  }
  for (const options of [later, 1000, "1h", Promise.resolve({}), new Map()]) {
    await assert.rejects(publish(tx, "cart.abandoned", 1, {}, options as never), /expected options such as/);
  }
});

test("data that JSON would lose is refused", async () => {
  class Money {
    readonly #cents = 5;
    get cents() {
      return this.#cents;
    }
  }
  const lost: [unknown, RegExp][] = [
    [Promise.resolve(1), /add await/],
    [new Map([["a", 1]]), /a Map/],
    [runInNewContext("new Set([1])"), /a Set/],
    [new Uint8Array(2), /a Uint8Array/],
    [new Error("no"), /an Error/],
    [new Date(Number.NaN), /invalid Date/],
    [Number.NaN, /is NaN/],
    [-Infinity, /is -Infinity/],
    [Symbol("a"), /a symbol/],
    [[() => 1], /a function/],
    ...[/a/, new URLSearchParams("a=1"), new Headers(), [1].values(), new Money()].map((value): [unknown, RegExp] => [
      value,
      /would become \{\}/,
    ]),
  ];
  for (const [value, problem] of lost) {
    await assert.rejects(publish(tx, "a.b", 1, value), problem);
    await assert.rejects(publish(tx, "a.b", 1, { lines: [{ value }] }, { delay: 1 }), problem);
    await assert.rejects(
      publishMany(tx, [{ type: "a.b", aggregateId: 1, data: { value } }]),
      /"(value|0)" in the data/,
    );
  }
  class Paid {}
  class Tags extends Set {
    toJSON() {
      return [...this];
    }
  }
  const kept = [new Paid(), new Tags(), new Date(), Buffer.from("a"), Object.create(null), runInNewContext("({})")];
  await assert.rejects(publish(tx, "a.b", 1, { kept, missing: undefined, method() {} }), SENT);
});

test("an id, a type or a header that would arrive changed is refused", async () => {
  await assert.rejects(publish(tx, "a.b", 2 ** 53), /has lost digits/);
  await assert.rejects(publish(tx, "a.b", 1, null, { tenantId: 1e21 }), /has lost digits/);
  await assert.rejects(publish(tx, "a.b", "\ud83d"), /valid Unicode/);
  await assert.rejects(cancel(tx, "a.b", 1, { key: "\ud83d" }), /option key/);
  await assert.rejects(publish(tx, "a.b", " "), /only blanks/);
  await assert.rejects(publish(tx, "a.b ", 1), /white space/);
  for (const headers of [{ Ratio: Number.NaN }, { Name: () => "a" }, Promise.resolve({})]) {
    await assert.rejects(publish(tx, "a.b", 1, null, { headers: headers as never }), /expected (a string|one such)/);
  }
  await assert.rejects(publish(tx, "a.b", Number.MAX_SAFE_INTEGER, null, { tenantId: "😀" }), SENT);
});

test("a time in the wrong unit is refused", async () => {
  const soon = Date.now() + 3_600_000;
  await assert.rejects(publish(tx, "a.b", 1, null, { delay: soon }), /looks like a timestamp/);
  await assert.rejects(publish(tx, "a.b", 1, null, { at: new Date(soon / 1000) }), /wrong unit/);
  for (const after of [soon, String(Math.round(soon / 1000))]) {
    assert.throws(() => new RetryLater(after), /looks like a timestamp/);
  }
  for (const options of [{ delay: 50 * YEAR }, { delay: 100 * YEAR }, { at: new Date(0) }]) {
    await assert.rejects(publish(tx, "a.b", 1, null, options), SENT);
  }
});

test("a reason has the field but no value that a schema has refused", async (t) => {
  const library = pgLibrary(await newDatabase());
  t.after(() => library.close());
  const quoting = (quote: (value: string) => string): Schema => ({
    "~standard": {
      validate: (data) => {
        const message = `expected a number, but received ${quote((data as { pin: string }).pin)}`;
        return { issues: [{ path: [{ key: "pin" }], message }] };
      },
    },
  });
  const own = z.object({ pin: z.string().refine(() => false, { error: ({ input }) => `${input} is no number` }) });
  const schemas = [
    quoting(String),
    quoting(JSON.stringify),
    quoting((value) => `${value.slice(0, 8).toUpperCase()}...`),
    own,
    z.object({ pin: z.number(), scores: z.record(z.string(), z.number()) }),
  ];
  await Dispatcher.with(library, {}, async (dispatcher) => {
    for (const [n, schema] of schemas.entries()) dispatcher.worker.on(`schema${n}`, () => {}, { schema });
    dispatcher.worker.on("itself", ({ data }) => own.parse(data));
    await dispatcher.start();
    for (const pin of ["zq", "a\nzq", "zq".repeat(20), "zq@example.com"]) {
      const payload = JSON.stringify({ pin, scores: { "zq@example.org": "zq" } });
      for (const type of [...schemas.map((_, n) => `schema${n}`), "itself"]) {
        const { reason = "" } = await dispatcher.run(`${type} ${pin.length}`, type, [{ payload }]);
        assert.match(reason, /data\.pin: .*number/);
        assert.doesNotMatch(reason, /zq/i);
      }
    }
  });
});
