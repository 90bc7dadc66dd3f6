import assert from "node:assert/strict";
import { test } from "node:test";
import { type NewEvent, publish, publishMany, Worker } from "waljet";

test("a misspelt name is not ignored without a word", async (t) => {
  const warnings = t.mock.method(process, "emitWarning", () => {}).mock;
  const tx = { query: async () => ({ rows: [] }) };
  const misspelt = { tenant_id: "acme" } as object;
  await publish(tx, "order.created", 1, {}, misspelt);
  new Worker("billing", { transaction: () => new Promise<never>(() => {}) }, misspelt).on("a.b", () => {}, misspelt);
  const callers = warnings.calls.map((call) => /options of (\w+) .* tenant_id/.exec(String(call.arguments[0]))?.[1]);
  assert.deepEqual(callers, ["publish", "Worker", "on"]);
  const event = { type: "order.created", aggregateId: 1, payload: {} } as NewEvent;
  await assert.rejects(publishMany(tx, [event]), /event 0 has the unknown member payload/);
  await assert.rejects(publish(tx, "order.created", "1\n"), /aggregateId has a control character/);
});
