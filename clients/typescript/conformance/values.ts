/**
 * Publishes generated values, and requires that the handler gets an equal value, or that the call fails. Each event must
 * also look in a unit test as it does in the worker. clients/conformance/test_values.py runs this program.
 */

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import pg from "pg";
import { type Event, publish, Worker } from "waljet";
import { database } from "waljet/pg";
import { published } from "waljet/testing";

const { WORKER_CONSUMER: consumer = "", VALUES_SEED = "1", VALUES_COUNT = "300" } = process.env;

let state = Number(VALUES_SEED) >>> 0;

/** Returns a whole number below `limit`. A linear congruential generator is enough, if only its high bits are used. */
function below(limit: number): number {
  state = (Math.imul(state, 1_664_525) + 1_013_904_223) >>> 0;
  return Math.floor((state / 2 ** 32) * limit);
}

const pick = <T>(choices: readonly T[]) => choices[below(choices.length)] as T;
const several = <T>(make: () => T) => Array.from({ length: below(4) }, make);

const PIECES = ["a", "Z", "7", " ", ".", "*", ">", "%", "'", '"', "\\", "$1", "?", "ë", "😀", "=?UTF-8?Q?a?="];
const text = () => several(() => pick(PIECES)).join("");
const word = () => `${pick(PIECES)}x${text()}`;

/** A generated value, and what a handler has to get for it. */
interface Sample {
  sent: unknown;
  meant: unknown;
  /** Whether `publish` may refuse it. */
  isOdd: boolean;
}

const usual = (sent: unknown, meant = sent): Sample => ({ sent, meant, isOdd: false });
const odd = (sent: unknown, meant = sent): Sample => ({ sent, meant, isOdd: true });

function id(): Sample {
  const number = below(2 ** 31) - 1000;
  if (below(12) > 0) return pick([usual(word()), usual(number, `${number}`), usual(2n ** 64n, "18446744073709551616")]);
  return pick([odd(2 ** 53), usual("a\ud83d", "a\ufffd"), odd("a\nb"), odd(true), odd([1])]);
}

function oddValue(): Sample {
  const containers = [new Map([["a", 1]]), new Set([1]), Promise.resolve(1), new Error("no"), new Uint8Array(1), /a/];
  const lossy = pick([Number.NaN, Infinity, new Date(Number.NaN)]);
  // As a member, it arrives as JSON writes it. test/values.ts requires the warning, which comes only once.
  return pick([usual({ lossy }, JSON.parse(JSON.stringify({ lossy }))), odd(pick([...containers, "\0", "\ud83d"]))]);
}

function value(depth = 0): Sample {
  const kind = below(depth < 3 ? 40 : 25);
  if (kind === 0) return oddValue();
  if (kind < 25) {
    const date = new Date(below(2 ** 31) * 1001);
    const numbers = [below(2 ** 31), -below(10 ** 6) / 100, Number.MAX_SAFE_INTEGER, 2n ** 64n + 1n, 5e-324, 0.1 + 0.2];
    return pick([
      usual(date, date.toJSON()),
      usual(pick(numbers)),
      // PostgreSQL writes all digits of a number.
      usual(1e23, 10n ** 23n),
      usual(`${text()}\n`),
      usual(pick([null, true, ""])),
    ]);
  }
  const members = several(() => ({ name: text(), ...value(depth + 1) }));
  const build = (side: "sent" | "meant") =>
    kind < 32 ? members.map((member) => member[side]) : Object.fromEntries(members.map((m) => [m.name, m[side]]));
  return { sent: build("sent"), meant: build("meant"), isOdd: members.some((member) => member.isOdd) };
}

/** Leaves out what only a real commit and a real stream decide, but keeps the names of those headers. */
function comparable(event: Event): unknown {
  const headers = Object.entries(event.headers).filter(([name]) => !/^Nats-(?:Expected|Batch)-/.test(name));
  const shapeOf = (text: string) => text.replace(/[0-9A-F]+/g, "0");
  const shown = headers.map(([name, text]) => [name, /^Waljet-(?:Position|Commit)/.test(name) ? shapeOf(text) : text]);
  return { ...event, committedAt: event.committedAt instanceof Date, headers: Object.fromEntries(shown) };
}

const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });
const received = new Map<string, Event>();
const worker = new Worker(consumer, database(pool), { start: "new" });
worker.on(`${consumer}.*`, (event) => received.set(event.id, event), { group: 20 });
await worker.declare();

const meanings = new Map<string, unknown>();
let refusals = 0;
const inTest = await published(pool, async () => {
  for (let n = 0; n < Number(VALUES_COUNT); n++) {
    const [aggregate, tenant, data] = [
      id(),
      below(2) ? id() : usual(null),
      below(10) ? value() : usual(undefined, null),
    ];
    const note = pick([usual(word()), usual(1.5, "1.5"), usual(true, "true"), { ...usual(null), meant: undefined }]);
    const type = `${consumer}.${word()}x`;
    const options = { tenantId: tenant.sent, headers: { Note: note.sent }, schemaVersion: 1 + (n % 3), alone: true };
    try {
      const eventId = await publish(pool, type, aggregate.sent as never, data.sent, options as never);
      meanings.set(eventId, [type, aggregate.meant, tenant.meant, data.meant, note.meant]);
    } catch (error) {
      if (![aggregate, tenant, data].some(({ isOdd }) => isOdd)) throw error;
      refusals++;
    }
  }
});

const running = worker.run();
while (received.size < meanings.size) await Promise.race([running, sleep(20)]);
await worker.stop();
await pool.end();

assert.equal(inTest.length, meanings.size);
for (const expected of inTest) {
  const event = received.get(expected.id) as Event;
  const { type, aggregateId, tenantId, data, headers } = event;
  assert.deepEqual([type, aggregateId, tenantId, data, headers.Note], meanings.get(event.id));
  assert.deepEqual(comparable(expected), comparable(event));
}
console.log(`${meanings.size} arrived, ${refusals} refused`);
