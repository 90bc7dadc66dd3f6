import assert from "node:assert/strict";
import { test } from "node:test";
import { PACKAGE } from "./servers.js";

const { TimeLimit } = await import(`${PACKAGE}/dist/time-limit.js`);

test("the latest start of an attempt's clock decides, whether its time ends sooner or later", async () => {
  const startTwice = (first: number, second: number) => {
    const limit = new TimeLimit();
    limit.restart(first, () => new Error("first"));
    limit.restart(second, () => new Error("second"));
    return assert.rejects(limit.race(new Promise(() => {})), /second/);
  };
  await startTwice(2 ** 30, 1);
  const began = performance.now();
  await startTwice(1, 200);
  assert.ok(performance.now() - began >= 100);
});
