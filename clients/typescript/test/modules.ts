/** How the package is loaded. `projects.ts` tests the same with real tools, in the long form. */

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { test } from "node:test";
import { isModuleNamespaceObject } from "node:util/types";
import { PACKAGE, run } from "./servers.js";

const require = createRequire(import.meta.url);

const MODULES = Object.keys(require("waljet/package.json").exports)
  .filter((path) => path !== "./package.json")
  .map((path) => path.replace(".", "waljet"));

test("require and import give the same objects, so that a Rejected of either is recognized", async () => {
  for (const name of MODULES) assert.deepEqual({ ...require(name) }, { ...(await import(name)) }, name);
});

test("a loader that cannot require an ES module gets the same names in CommonJS", async () => {
  // Postgres.js 4 is itself only an ES module, and so is Kysely from 0.29 on.
  const without = ["waljet/postgres", ...(isModuleNamespaceObject(require("kysely")) ? ["waljet/kysely"] : [])];
  const names = MODULES.filter((name) => !without.includes(name));
  const script = `console.log(JSON.stringify(process.argv.slice(1).map((name) => Object.keys(require(name)).sort())))`;
  const args = ["--no-experimental-require-module", "--input-type=commonjs", "--eval", script, ...names];
  const expected = await Promise.all(names.map(async (name) => Object.keys(await import(name))));
  assert.deepEqual(JSON.parse(await run(process.execPath, args, { cwd: PACKAGE })), expected);
});

test("only the files of its own adapter load an optional package, since a bundler fails on one that is absent", () => {
  const optional = Object.keys(require("waljet/package.json").peerDependencies);
  const files = readdirSync(join(PACKAGE, "dist")).filter((file) => file.endsWith(".js"));
  const loaders = files.filter((file) => {
    const imports = readFileSync(join(PACKAGE, "dist", file), "utf8").matchAll(/(?:from |import\()"([^"]+)"/g);
    return [...imports].some(([, path]) => optional.some((name) => `${path}/`.startsWith(`${name}/`)));
  });
  assert.deepEqual(loaders.sort(), ["drizzle-outbox.js", "drizzle.js", "kysely.js", "postgres-connection.js"]);
});
