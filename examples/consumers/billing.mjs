// Writes one invoice for each event, and those of one order in the order of its events.
//
// `node billing.mjs` reads all events, one after the other. Where the subjects end in {partition:4},
// `node billing.mjs 0 1 2 3` reads the partitions side by side. An error ends the program; when it is
// started again, it gets the same event once more.
import { AckPolicy, jetstream, jetstreamManager } from "@nats-io/jetstream";
import { connect, nanos } from "@nats-io/transport-node";
import pg from "pg";

const stream = process.env.NATS_STREAM ?? "OUTBOX";

// The effect. Use `db` for all that it writes.
async function bill(db, eventId, orderId) {
  await db.query("INSERT INTO invoice (event_id, order_id) VALUES ($1, $2)", [eventId, orderId]);
}

async function consume(connection, durable, subject) {
  await (await jetstreamManager(connection)).consumers.add(stream, {
    durable_name: durable,
    filter_subject: subject,
    ack_policy: AckPolicy.Explicit,
    ack_wait: nanos(5_000),
    // With several events under way, one that is delivered again would be overtaken by later ones.
    max_ack_pending: 1,
  });
  const events = await jetstream(connection).consumers.get(stream, durable);
  const db = new pg.Client();
  await db.connect();
  for (;;) {
    const message = await events.next({ expires: 60_000 });
    if (!message) continue;
    const eventId = message.headers.get("Waljet-Replay-Id") || message.headers.get("Nats-Msg-Id");
    await db.query("BEGIN");
    const { rows } = await db.query("SELECT waljet.first_time_exact('billing', $1) AS first", [eventId]);
    // An error has to end this transaction. If the effect alone is rolled back, to a savepoint, the event
    // counts as processed and is lost.
    if (rows[0].first) await bill(db, eventId, message.headers.get("Aggregate-Id"));
    await db.query("COMMIT");
    message.ack(); // only after the commit
  }
}

const connection = await connect({ servers: process.env.NATS_URL ?? "localhost" });
const partitions = process.argv.slice(2);
if (partitions.length) {
  await Promise.all(partitions.map((n) => consume(connection, `billing-${n}`, `outbox.*.*.${n}`)));
} else {
  await consume(connection, "billing", "outbox.>");
}
