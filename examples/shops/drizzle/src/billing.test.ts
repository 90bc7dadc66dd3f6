import assert from "node:assert/strict";
import { test } from "node:test";
import { eq } from "drizzle-orm";
import { handle, published } from "waljet/testing";
import { worker } from "./billing.js";
import { db } from "./db.js";
import { place } from "./orders.js";
import { invoices } from "./schema.js";

test("an order gets its invoice", async () => {
  const events = await published(db, () => place("acme", 20));
  await handle(worker, events);
  const orderId = Number(events[0].aggregateId);
  assert.deepEqual(await db.select().from(invoices).where(eq(invoices.orderId, orderId)), [{ orderId, total: 20 }]);
});
