// Has a payment provider charge each paid order once. An error ends the program; start it again, and it tries the same event once more.
import { AckPolicy, jetstream, jetstreamManager } from "@nats-io/jetstream";
import { connect, nanos } from "@nats-io/transport-node";
import pg from "pg";

const payments = `${process.env.PROVIDER_URL}/payments`;
const stream = process.env.NATS_STREAM ?? "OUTBOX";
const keyLifetime = 24 * 3_600_000; // how long the provider remembers an idempotency key

// The effect. The provider answers a repeated key as it did the first time, and charges nothing again.
async function charge(eventId, orderId, age) {
  // When it has forgotten the key, it would. So look for the payment first; where that is not possible, let a person decide.
  const found = age > keyLifetime && (await fetch(`${payments}/${eventId}`, { signal: AbortSignal.timeout(5_000) }));
  const post = { method: "POST", body: orderId, headers: { "Idempotency-Key": eventId }, signal: AbortSignal.timeout(5_000) };
  const answer = found && found.status !== 404 ? found : await fetch(payments, post);
  if (!answer.ok) throw new Error(`the provider answered ${answer.status}`);
  return answer.text();
}

const connection = await connect({ servers: process.env.NATS_URL ?? "localhost" });
await (await jetstreamManager(connection)).consumers.add(stream, {
  durable_name: "payment",
  filter_subject: "outbox.order.>",
  ack_policy: AckPolicy.Explicit,
  ack_wait: nanos(12_000),
  max_ack_pending: 1,
});
const events = await jetstream(connection).consumers.get(stream, "payment");
const db = new pg.Client();
await db.connect();
for (;;) {
  const message = await events.next({ expires: 60_000 });
  if (!message) continue;
  // A copy that waljet replay made is the same payment.
  const eventId = message.headers.get("Waljet-Replay-Id") || message.headers.get("Nats-Msg-Id");
  const known = await db.query("SELECT FROM payment WHERE event_id = $1", [eventId]);
  if (known.rowCount === 0) {
    // While no transaction is open: the provider may take long.
    const age = Date.now() - message.time.getTime();
    const answer = await charge(eventId, message.headers.get("Aggregate-Id"), age);
    // One statement, so that no savepoint can undo the answer alone: the event would count as processed.
    const store = "INSERT INTO payment (event_id, answer) SELECT $1, $2 WHERE waljet.first_time_exact('payment', $1)";
    await db.query(store, [eventId, answer]);
  }
  message.ack(); // only after the commit
}
