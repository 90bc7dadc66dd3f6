import assert from "node:assert/strict";
import { test } from "node:test";
import { type Database, Worker } from "waljet";

/** A server that never answers. A worker has to stop all the same. */
const silent: Database<never> = { transaction: () => new Promise(() => {}) };

test("a signal is raised again after the last worker, unless the program listens for it", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const kills = t.mock.method(process, "kill", () => true).mock;
  const stopTwoWorkers = async () => {
    const start = () => new Worker("billing", silent, { signals: ["SIGUSR2"] }).on("a.b", () => {}).run();
    const others = process.listenerCount("SIGUSR2");
    const ended = [start(), start()];
    assert.equal(process.listenerCount("SIGUSR2"), others + 1);
    process.emit("SIGUSR2", "SIGUSR2");
    await Promise.all(ended);
    t.mock.timers.tick(5000);
  };
  process.once("SIGUSR2", () => {});
  await stopTwoWorkers();
  assert.equal(kills.callCount(), 0);
  await stopTwoWorkers();
  assert.deepEqual(
    kills.calls.map((call) => call.arguments),
    [[process.pid, "SIGUSR2"]],
  );
  assert.equal(process.listenerCount("SIGUSR2"), 0);
});
