/** The service for shipping. It packs each order, prints its label, and dispatches it when it is paid. */

import pg from "pg";
import { type Event, publish, Rejected, run, Worker } from "waljet";
import { database } from "waljet/pg";

// Each worker runs up to 8 handlers at once.
const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL, max: 16 });
const nats = {
  servers: process.env.NATS_URL?.split(","),
  user: "shipping-worker",
  pass: process.env.NATS_PASSWORD,
  // With an inbox of its own, no other service can read the tasks of these workers.
  inboxPrefix: "_SHIPPING_WORKERS",
};

const packing = new Worker("packing", database(pool), { nats, stream: "ORDERS" });
const labels = new Worker("labels", database(pool), { nats });

packing.on<{ total: number }>("order.placed", async (event, tx) => {
  if (event.data.total === 0) throw new Rejected("there is nothing to pack");
  await takeStep("packed", event, tx);
});

packing.on("order.paid", (event, tx) => takeStep("dispatched", event, tx));

labels.on("shipment.packed", async (event, tx) => {
  await tx.query("INSERT INTO label (event_id, order_id) VALUES ($1, $2)", [event.id, event.aggregateId]);
});

async function takeStep(step: string, { id, aggregateId: orderId }: Event, tx: pg.PoolClient): Promise<void> {
  await tx.query("INSERT INTO packing (event_id, order_id, step) VALUES ($1, $2, $3)", [id, orderId, step]);
  await publish(tx, `shipment.${step}`, orderId, { order: orderId });
}

await run(packing, labels);
