import { Worker } from "waljet";
import { database } from "waljet/drizzle";
import { db } from "./db.js";
import { invoices } from "./schema.js";

export const worker = new Worker("billing", database(db));

worker.on<{ total: number }>("order.created", async (event, tx) => {
  await tx.insert(invoices).values({ orderId: Number(event.aggregateId), total: event.data.total });
});
