// A service with a pull and a push consumer. The optional arguments are their start sequences.
import { jetstreamManager } from "@nats-io/jetstream";
import { connect } from "@nats-io/transport-node";

const manager = await jetstreamManager(await connect({ servers: process.env.NATS_URL }));
const consumers = manager.jetstream().consumers;

async function add(kind, start, settings) {
  await manager.consumers.add("OUTBOX", {
    durable_name: `node-${kind}`,
    filter_subject: "outbox.order.>",
    ack_policy: "explicit",
    ...(start && { deliver_policy: "by_start_sequence", opt_start_seq: Number(start) }),
    ...settings,
  });
}

async function consume(kind, consumer) {
  for await (const message of await consumer.consume()) {
    console.log(`${kind} ${message.seq} ${message.headers.get("Nats-Msg-Id")}`);
    message.ack();
  }
}

await add("pull", process.argv[2], {});
await add("push", process.argv[3], { deliver_subject: "deliver.node" });
await Promise.all([
  consume("pull", await consumers.get("OUTBOX", "node-pull")),
  consume("push", await consumers.getPushConsumer("OUTBOX", "node-push")),
]);
