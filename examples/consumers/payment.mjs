// Has a payment provider charge each new order once.
//
// An error ends the program; when it is started again, it gets the same event once more.
import { AckPolicy, JetStreamApiCodes, jetstreamManager } from "@nats-io/jetstream";
import { connect, nanos } from "@nats-io/transport-node";
import pg from "pg";

const stream = process.env.NATS_STREAM ?? "OUTBOX";
const charged = ["order.created", "order.placed"];
const payments = `${process.env.PROVIDER_URL}/payments`;
const keyLifetime = 24 * 3_600_000; // how long the provider remembers an idempotency key

// The effect. The provider answers a repeated key as it did the first time, and charges nothing again.
async function charge(eventId, orderId, age) {
  const ask = (url, request) => fetch(url, { ...request, signal: AbortSignal.timeout(5_000) });
  // If it has forgotten the key, look for the payment first.
  const found = age > keyLifetime && (await ask(`${payments}/${encodeURIComponent(eventId)}`));
  const post = { method: "POST", body: orderId, headers: { "Idempotency-Key": eventId } };
  const answer = found && found.status !== 404 ? found : await ask(payments, post);
  if (!answer.ok) throw new Error(`the provider answered ${answer.status}`);
  return answer.text();
}

// A header that is not plain ASCII arrives as an encoded word of RFC 2047.
function decoded(header) {
  const word = header.match(/^=\?UTF-8\?Q\?([^?]*)\?=$/);
  return word ? decodeURIComponent(word[1].replaceAll("_", " ").replaceAll("=", "%")) : header;
}

async function handle(message) {
  if (!charged.includes(message.subject.split(".").slice(1, 3).join("."))) return;
  const eventId = message.headers?.get("Waljet-Replay-Id") || message.headers?.get("Nats-Msg-Id");
  if (!eventId || !message.headers.has("Aggregate-Id")) {
    console.warn(`skipped message ${message.seq}: it is not an event`);
  } else if ((await db.query("SELECT FROM payment WHERE event_id = $1", [eventId])).rowCount === 0) {
    const orderId = decoded(message.headers.get("Aggregate-Id"));
    // While no transaction is open: the provider may take long.
    const answer = await charge(eventId, orderId, Date.now() - message.time.getTime());
    const store = "INSERT INTO payment (event_id, answer) SELECT $1, $2 WHERE waljet.first_time_exact('payment', $1)";
    await db.query(store, [eventId, answer]);
  }
}

// Creates the durable consumer, or checks it. One that `waljet seek` has moved stays where it is.
async function prepare() {
  let info = await manager.consumers.info(stream, "payment").catch((error) => {
    if (error.code !== JetStreamApiCodes.ConsumerNotFound) throw error;
  });
  if (info && info.delivered.stream_seq > (await manager.streams.info(stream)).state.last_seq) {
    await manager.consumers.delete(stream, "payment"); // The stream has lost its end; this one would skip new events.
    info = undefined;
  }
  const settings = { ack_policy: AckPolicy.Explicit, max_ack_pending: 1, ack_wait: nanos(12_000) };
  const config = { durable_name: "payment", filter_subject: "outbox.order.>", ...settings };
  info ??= await manager.consumers.add(stream, config);
  if (info.config.max_ack_pending !== 1 || info.config.max_deliver !== -1) {
    throw new Error("durable consumer payment needs max_ack_pending 1 and max_deliver -1");
  }
  return manager.jetstream().consumers.get(stream, "payment");
}

const manager = await jetstreamManager(await connect({ servers: process.env.NATS_URL ?? "localhost" }));
const db = new pg.Client();
await db.connect();
for (;;) {
  const events = await prepare(); // again after each pause: the stream may have been replaced
  for (let message; (message = await events.next({ expires: 5_000 })); ) {
    await handle(message);
    message.ack(); // only after the commit
  }
}
