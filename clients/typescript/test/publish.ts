import assert from "node:assert/strict";
import { test } from "node:test";
import { publish } from "waljet";
import { testEach } from "./libraries.js";
import { sql } from "./servers.js";

const ROWS = `SELECT id, aggregate_type, event_type, aggregate_id, payload::text, headers, tenant_id, schema_version
  FROM outbox ORDER BY seq`;

testEach("publish writes its row with the caller's transaction", async ({ url, transaction }) => {
  const undone = transaction(async (tx) => {
    await publish(tx, "order.created", 1);
    throw new Error("undone");
  });
  await assert.rejects(undone, /undone/);
  const options = { tenantId: 7, schemaVersion: 2, headers: { From: "Zoë" } };
  const ids = await transaction(async (tx) => [
    await publish(tx, "order.line.added", 2n ** 60n, ["it's $1", "\\"], options),
    await publish(tx, "order.created", "a"),
    await publish(tx, "order.created", "a", "text"),
  ]);

  const plain = { aggregate_type: "order", event_type: "created", aggregate_id: "a", headers: {} };
  assert.deepEqual(await sql(url, ROWS), [
    {
      id: ids[0],
      aggregate_type: "order",
      event_type: "line.added",
      aggregate_id: "1152921504606846976",
      payload: `["it's $1", "\\\\"]`,
      headers: { From: "Zoë" },
      tenant_id: "7",
      schema_version: 2,
    },
    { id: ids[1], ...plain, payload: null, tenant_id: null, schema_version: 1 },
    { id: ids[2], ...plain, payload: '"text"', tenant_id: null, schema_version: 1 },
  ]);
});

test("publish refuses wrong arguments before it sends a statement", async () => {
  const tx = { query: () => assert.fail("a statement was sent") };
  for (const type of ["order", "order.", ".created", ""]) {
    await assert.rejects(publish(tx, type, 1), /expected two parts/);
  }
  for (const id of [undefined, null, "", Number.NaN, {}]) {
    await assert.rejects(publish(tx, "order.created", id as never), /aggregateId is .*, expected a string/);
  }
  await assert.rejects(publish("order.created" as never, "a.b", 1), /expected a transaction/);
});
