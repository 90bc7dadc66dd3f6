/** How the package is loaded. `projects.ts` tests the same with real tools, in the long form. */

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test } from "node:test";
import { PACKAGE, run } from "./servers.js";

const require = createRequire(import.meta.url);

const MODULES = Object.keys(require("waljet/package.json").exports)
  .filter((path) => path !== "./package.json")
  .map((path) => path.replace(".", "waljet"));

test("require and import give the same objects, so that a Rejected of either is recognized", async () => {
  for (const name of MODULES) assert.deepEqual({ ...require(name) }, { ...(await import(name)) }, name);
});

test("a loader that cannot require an ES module gets the same names in CommonJS", async () => {
  const script = `console.log(JSON.stringify(process.argv.slice(1).map((name) => Object.keys(require(name)).sort())))`;
  const args = ["--no-experimental-require-module", "--input-type=commonjs", "--eval", script, ...MODULES];
  const expected = await Promise.all(MODULES.map(async (name) => Object.keys(await import(name))));
  assert.deepEqual(JSON.parse(await run(process.execPath, args, { cwd: PACKAGE })), expected);
});
