/** A value arrives as it was meant, or the caller is told. The conformance suite does that with generated values. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { cancel, publish, publishMany, RetryLater, type Schema } from "waljet";
import { z } from "zod";
import { Dispatcher } from "./dispatcher.js";
import { pgLibrary } from "./libraries.js";
import { newDatabase } from "./servers.js";
import { watchWarnings } from "./warnings.js";

const YEAR = 365 * 24 * 3600 * 1000;
const SENT = /a statement was sent/;

const tx = { query: () => assert.fail("a statement was sent") };

const later = new Date(Date.now() + 3_600_000);

test("data that looks like options is refused, unless options follow", async (t) => {
  const payloads = [
    { delay: 15 },
    { at: later },
    { at: later.toJSON(), table: "12" },
    { every: "month" },
    { delay: 0 },
    { delay: "1h", key: "a" },
    { tenantId: 7 },
    { headers: {} },
    { schemaVersion: 2 },
    { alone: true },
  ];
  for (const [n, data] of payloads.entries()) {
    const query = t.mock.fn(async (_sql: string, _values?: unknown[]) => ({ rows: [] }));
    await publish({ query }, `booking.made${n}`, 1, data, {});
    await assert.rejects(publish(tx, `booking.made${n}`, 1, data), /looks like the options/);
    const [sql, values] = query.mock.calls[0]?.arguments ?? [];
    assert.ok(sql?.startsWith('INSERT INTO "public"."outbox"') && values?.includes(JSON.stringify(data)));
  }
  for (const data of [{ at: new Date() }, { at: "home" }, { delay: 5, flight: "A1" }, { key: "a" }, {}]) {
    await assert.rejects(publish(tx, "flight.landed", 1, data), SENT);
  }
});

test("a time in the place of the options is refused", async () => {
  await assert.rejects(publish(tx, "cart.abandoned", 1, {}, false as never), SENT);
  for (const options of [later, 1000, "1h", Promise.resolve({}), new Map()]) {
    await assert.rejects(publish(tx, "cart.abandoned", 1, {}, options as never), /expected options such as/);
  }
});

test("a value that JSON loses is refused or gets a warning", async (t) => {
  const warning = watchWarnings(t);
  class Money {
    readonly #cents = 5;
    get cents() {
      return this.#cents;
    }
  }
  const refused: [unknown, RegExp][] = [
    [Promise.resolve(1), /add await/],
    [new Map([["a", 1]]), /a Map/],
    [runInNewContext("new Set([1])"), /a Set/],
    [new Error("no"), /an Error/],
    [new Uint8Array(2), /a Uint8Array/],
    [Symbol("a"), /a symbol/],
    [[() => 1], /a function/],
    ...[/a/, new URLSearchParams("a=1"), new Headers(), [1].values(), new Money()].map((value): [unknown, RegExp] => [
      value,
      /would become \{\}/,
    ]),
  ];
  for (const [value, problem] of refused) {
    await assert.rejects(publish(tx, "a.b", 1, { first: Number.NaN, lines: [{ value }] }, { delay: 1 }), problem);
    await assert.rejects(publishMany(tx, [{ type: "a.b", aggregateId: 1, data: { value } }]), problem);
  }
  const lost: [unknown, RegExp][] = [
    [new Date(Number.NaN), /invalid Date/],
    [Number.NaN, /is NaN/],
    [-Infinity, /is -Infinity/],
  ];
  for (const [n, [value, problem]] of lost.entries()) {
    await assert.rejects(publish(tx, `a.b${n}`, 1, { lines: [{ value }] }, { delay: 1 }), SENT);
    await assert.rejects(publishMany(tx, [{ type: `a.b${n}`, aggregateId: 1, data: { value } }]), SENT);
    assert.match(warning(), problem);
  }
  for (const data of [Promise.resolve(1), new Map([["a", 1]]), new Set([1]), () => 1]) {
    await assert.rejects(publish(tx, "a.b", 1, data), /TypeError: the data of a.b is/);
  }
  class Paid {}
  class Tags extends Set {
    toJSON() {
      return [...this];
    }
  }
  const kept = [new Paid(), new Tags(), new Date(), Buffer.from("a"), Object.create(null), runInNewContext("({})")];
  await assert.rejects(publish(tx, "a.b", 1, { kept, missing: undefined, method() {} }), SENT);
  assert.equal(warning(), "");
});

test("an unusual id, header or time gets a warning", async (t) => {
  const warning = watchWarnings(t);
  const withOptions = (options: object) => () => publish(tx, "a.b", 1, null, options);
  const calls: [() => Promise<unknown>, RegExp][] = [
    [() => publish(tx, "a.b", Number.MAX_SAFE_INTEGER, null, { tenantId: "😀" }), /^$/],
    [withOptions({ delay: 50 * YEAR }), /^$/],
    [withOptions({ delay: 100 * YEAR }), /^$/],
    [withOptions({ at: new Date(0) }), /^$/],
    [withOptions({ at: "1970-01-05T00:00:00Z", every: "1 week" }), /^$/],
    [withOptions({ at: "2026-03-01T00:00:00+01:00", every: "5 minutes" }), /^$/],
    [withOptions({ at: "2026-03-01T00:00:00+01:00", every: "1 month", zone: "UTC" }), /^$/],
    [withOptions({ at: "2026-03-01T00:00:00+01:00", every: "1 month" }), /set zone/],
    [() => publish(tx, "a.b", "\ud83d"), /valid Unicode/],
    [() => cancel(tx, "a.b", 1, { key: "\ud83d" }), /option key/],
    [withOptions({ headers: { Ratio: Number.NaN } }), /left out/],
  ];
  for (const [call, expected] of calls) {
    await assert.rejects(call, SENT);
    assert.match(warning(), expected);
  }
  await assert.rejects(publish(tx, "a.b", 2 ** 53), /lost digits/);
  await assert.rejects(withOptions({ tenantId: 1e21 }), /lost digits/);
  await assert.rejects(withOptions({ at: new Date(later.getTime() / 1000) }), /wrong unit/);
  await assert.rejects(publish(tx, "a.b", " "), /only blanks/);
  await assert.rejects(withOptions({ headers: Promise.resolve({}) }), /expected one such/);
});

test("RetryLater takes a timestamp as a point in time", (t) => {
  const warning = watchWarnings(t);
  t.mock.method(Date, "now", () => 1.8e12);
  const delays = [1.8e12 + 5000, "1800000005", String(2 ** 31 - 1)].map((after) => new RetryLater(after).delay);
  assert.deepEqual(delays, [5000, 5000, 30 * 24 * 3600 * 1000]);
  assert.match(warning(), /looks like a timestamp/);
});

test("an integer of 64 bits is exact, unless the option bigints is false", async (t) => {
  const library = pgLibrary(await newDatabase());
  t.after(() => library.close());
  const id = 712345678901234567n;
  const others = [Number.MAX_SAFE_INTEGER, 0.1 + 0.2, 1e23, `"${id}\\`, { [`${id}`]: `${id}` }];
  const payload = `[${JSON.stringify(others)}, ${id}, {"a":-${id}}]`;
  await Dispatcher.with(library, {}, async (dispatcher) => {
    const seen: unknown[] = [];
    const schema = z.tuple([z.unknown(), z.bigint(), z.unknown()]);
    dispatcher.worker
      .on("exact", ({ data }) => seen.push(data), { schema })
      .on("batch", ([event]) => seen.push(event?.data), { batch: 2 })
      .on("call", (event) => event.transaction(() => seen.push(event.data)), { transaction: false })
      .on("rounded", ({ data }) => seen.push(data), { bigints: false })
      .on("unaware", ({ data }) => seen.push(data));
    await dispatcher.start();
    await dispatcher.run("small", "unaware", [{ payload: JSON.stringify(others) }]);
    for (const type of ["exact", "batch", "call", "rounded", "unaware"])
      await dispatcher.run(type, type, [{ payload }]);
    const [exact, rounded] = [[others, id, { a: -id }], JSON.parse(payload)];
    assert.deepEqual(seen, [others, exact, exact, exact, rounded, exact]);
  });
});

test("publish writes a bigint as a number with all its digits", async (t) => {
  const query = t.mock.fn(async (_sql: string, _values?: unknown[]) => ({ rows: [] }));
  await publish({ query }, "a.b", 1, { ids: [2n ** 64n, -5n], text: "5" });
  assert.ok(query.mock.calls[0]?.arguments[1]?.includes('{"ids":[18446744073709551616,-5],"text":"5"}'));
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
