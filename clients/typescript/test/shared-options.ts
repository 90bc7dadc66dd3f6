/** The library takes and refuses what clients/conformance/options.json says, as those of the other languages do. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { pathToFileURL } from "node:url";
import { Worker } from "waljet";
import { PACKAGE } from "./servers.js";
import { watchWarnings } from "./warnings.js";

type Option = { name: string; of: "worker" | "handler"; beside?: object } & (
  | { kind: "count" | "milliseconds"; least: number; most: number }
  | { kind: "choice"; choices: string[] }
  | { kind: "flag" | "rate" | "stream" | "name" }
);

interface Examples<Accepted = string> {
  accepted: Accepted[];
  warned?: { text: string; rule: string }[];
  refused: { text: string; rule: string }[];
}

const SHARED: Record<"patterns" | "names" | "streams" | "limits", Examples> & {
  options: Option[];
  rates: Examples<{ text: string; calls: number; seconds: number }>;
} = JSON.parse(readFileSync(join(PACKAGE, "../conformance/options.json"), "utf8"));

const ONLY_IN_TYPESCRIPT = { worker: ["nats", "logger", "signals"], handler: ["schema", "bigints"] };
/** What the message says for each rule of the file. */
const WORDS: Record<string, RegExp> = {
  length: /bytes|such as/,
  control: /control character/,
  space: /white space/,
  wildcard: /as the wildcard/,
  list: /as an array/,
  part: /both sides/,
};

const database = { transaction: () => new Promise<never>(() => {}) };
const internal = (file: string) => import(pathToFileURL(join(PACKAGE, "dist", file)).href);
const camelCase = (name: string) => name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
const texts = (examples: { text: string }[]) => examples.map(({ text }) => text);

function workerWith(of: Option["of"], options: object): Worker<never> {
  const worker = new Worker<never>("billing", database, of === "worker" ? options : {});
  return worker.on("a.b", () => {}, of === "handler" ? options : {});
}

const handlersOf = (worker: object): unknown[] => Reflect.get(worker, "handlers").list();

function examples(option: Option): { accepted: unknown[]; refused: unknown[] } {
  switch (option.kind) {
    case "count":
    case "milliseconds":
      return { accepted: [option.least, option.most], refused: [option.least - 1, option.most + 1, 1.5, "10", true] };
    case "flag":
      return { accepted: [false, true], refused: ["false"] };
    case "choice":
      return { accepted: option.choices, refused: ["other", option.choices[0]?.toUpperCase()] };
    case "rate":
      return { accepted: texts(SHARED.rates.accepted), refused: texts(SHARED.rates.refused) };
    case "name":
      return { accepted: ["m", "m".repeat(200)], refused: ["", "m".repeat(201), 7] };
    case "stream":
      return { accepted: SHARED.streams.accepted, refused: texts(SHARED.streams.refused) };
  }
}

test("options.json has each option", () => {
  for (const of of ["worker", "handler"] as const) {
    let known: string[] | undefined;
    try {
      workerWith(of, { notInTheFile: true });
    } catch (error) {
      known = String(error).split("expected only ")[1]?.split(", ");
    }
    const listed = SHARED.options.filter((option) => option.of === of).map(({ name }) => camelCase(name));
    assert.deepEqual(new Set(known), new Set([...listed, ...ONLY_IN_TYPESCRIPT[of]]));
  }
});

test("each option has the range of options.json", () => {
  for (const option of SHARED.options) {
    const name = camelCase(option.name);
    const { accepted, refused } = examples(option);
    for (const value of accepted) workerWith(option.of, { ...option.beside, [name]: value });
    for (const value of refused) {
      assert.throws(
        () => workerWith(option.of, { ...option.beside, [name]: value }),
        RegExp(`option ${name} is`),
        `${name}: ${value}`,
      );
    }
  }
});

test("a handler cannot have the start of a worker, or the backoff of another queue", () => {
  assert.throws(() => workerWith("handler", { start: "new" }), /option start is 'new', .* only a Worker can have/);
  assert.throws(() => workerWith("handler", { backoff: { type: "fixed", delay: 1000 } }), /option backoff is/);
});

test("patterns and names are taken and refused as in options.json", (t) => {
  const warning = watchWarnings(t);
  const uses = new Map<Examples, (text: string) => unknown>([
    [SHARED.patterns, (text) => new Worker("billing", database).on(text, () => {})],
    [SHARED.names, (text) => new Worker(text, database)],
  ]);
  for (const [{ accepted, warned, refused }, use] of uses) {
    for (const text of accepted) use(text);
    assert.equal(warning(), "");
    for (const { text, rule } of warned ?? []) {
      use(text);
      assert.match(warning(), WORDS[rule] ?? assert.fail(rule));
    }
    for (const { text, rule } of refused) assert.throws(() => use(text), WORDS[rule] ?? assert.fail(rule), text);
  }
});

test("a rate of options.json keeps its meaning", async () => {
  const { checkRate } = await internal("rate.js");
  const units: Record<string, number> = { s: 1, m: 60, min: 60, h: 3600, d: 86400 };
  for (const { text, calls, seconds } of SHARED.rates.accepted) {
    const [count, unit] = checkRate(text).split("/");
    assert.deepEqual([Number(count), units[unit]], [calls, seconds]);
  }
});

test("a switch refuses a text that does not say true", () => {
  assert.throws(() => workerWith("worker", { inbox: "disabled" }), /expected true or false/);
});

test("a limit that looks like a rate is refused", () => {
  for (const limit of SHARED.limits.accepted) workerWith("handler", { limit });
  for (const limit of texts(SHARED.limits.refused)) {
    assert.throws(() => workerWith("handler", { limit }), /set option rate/);
  }
});

test("a handler inherits backoff and onDead separately", async () => {
  const { encoderOf } = await internal("protocol.js");
  const worker = new Worker("billing", database, { backoff: 60_000, onDead: "pass" });
  const own: object[] = [{ attempts: 1 }, { onDead: "park" }, { backoff: 1000 }];
  for (const [n, options] of own.entries()) worker.on(`a.${n}`, () => {}, options);
  const { handlers } = JSON.parse(encoderOf("w", handlersOf(worker), {})({ concurrency: 1 }));
  const sent = handlers.map((entry: Record<string, unknown>) => `${entry.backoff_ms} ${entry.on_dead}`);
  assert.deepEqual(sent, ["60000 pass", "60000 undefined", "1000 pass"]);
});
