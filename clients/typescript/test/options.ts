import assert from "node:assert/strict";
import { test } from "node:test";
import { cancel, type NewEvent, publish, publishMany, Worker } from "waljet";

test("a misspelt name is refused", async () => {
  const tx = { query: async () => ({ rows: [] }) };
  const database = { transaction: () => new Promise<never>(() => {}) };
  const [misspelt, refusal] = [{ tenant_id: "acme" } as object, /options of \w+ has the unknown member tenant_id/];
  await assert.rejects(publish(tx, "order.created", 1, {}, misspelt), refusal);
  await assert.rejects(publishMany(tx, [], misspelt), refusal);
  await assert.rejects(cancel(tx, "order.created", 1, misspelt), refusal);
  assert.throws(() => new Worker("billing", database, misspelt), refusal);
  assert.throws(() => new Worker("billing", database).on("a.b", () => {}, misspelt), refusal);
  const event = { type: "order.created", aggregateId: 1, payload: {} } as NewEvent;
  await assert.rejects(publishMany(tx, [event]), /event 0 has the unknown member payload/);
  await assert.rejects(publish(tx, "order.created", "1\n"), /aggregateId has a control character/);
});
