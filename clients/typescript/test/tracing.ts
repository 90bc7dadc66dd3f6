import assert from "node:assert/strict";
import { test } from "node:test";
import { context, propagation, SpanStatusCode, trace } from "@opentelemetry/api";
import { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-node";
import { publish, RetryLater } from "waljet";
import { published } from "waljet/testing";
import { Dispatcher } from "./dispatcher.js";
import { pgLibrary } from "./libraries.js";
import { newDatabase, OUTBOX, sql, TIMERS } from "./servers.js";

test("a trace continues from the producer through the handler into the next event", async (t) => {
  const exporter = new InMemorySpanExporter();
  new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register();
  const library = pgLibrary(await newDatabase(OUTBOX, TIMERS));
  t.after(() => {
    for (const api of [trace, context, propagation]) api.disable();
    return library.close();
  });

  const span = trace.getTracer("shop").startSpan("checkout");
  const { traceId, spanId } = span.spanContext();
  const checkout = () => library.transaction((tx) => publish(tx, "order.created", 1));
  const [event] = await published(library.db, () => context.with(trace.setSpan(context.active(), span), checkout));
  const headers = { traceparent: `00-${traceId}-${spanId}-01` };
  assert.equal(event?.headers.traceparent, headers.traceparent);
  const remind = () => library.transaction((tx) => publish(tx, "order.overdue", 1, null, { delay: 0 }));
  await context.with(trace.setSpan(context.active(), span), remind);
  assert.deepEqual(await sql(library.url, "SELECT headers FROM waljet.timer"), [{ headers }]);

  const copied = (error: Error) => Promise.reject(new Error(error.message));
  await Dispatcher.with(library, {}, async (dispatcher) => {
    dispatcher.worker.on("order.created", (_, tx) => publish(tx, "invoice.sent", 1));
    dispatcher.worker.on("order.paid", (_, tx) => tx.query("SELECT 'zq'::integer").catch(copied), { batch: 10 });
    dispatcher.worker.on("order.sent", () => Promise.reject(new RetryLater(1)));
    dispatcher.worker.on("order.lost", () => {}, { group: 10 });
    await dispatcher.start();
    await dispatcher.run("1", "order.created", [{ headers }]);
    await dispatcher.run("2", "order.paid", [{ headers }, {}, { headers }]);
    await dispatcher.run("order.sent");
    await dispatcher.run("3", "order.lost", [{ headers }, {}]);
  });
  const [single, batch, later, ...group] = exporter.getFinishedSpans();
  assert.deepEqual([single?.name, single?.parentSpanContext?.spanId], ["process order.created", spanId]);
  assert.deepEqual(await sql(library.url, "SELECT headers FROM outbox WHERE aggregate_type = 'invoice'"), [
    { headers: { traceparent: `00-${traceId}-${single?.spanContext().spanId}-01` } },
  ]);
  const links = batch?.links.map((link) => link.context.spanId);
  assert.deepEqual([links, batch?.status.code], [[spanId, spanId], SpanStatusCode.ERROR]);
  assert.match(JSON.stringify(batch?.events), /invalid input syntax/);
  assert.doesNotMatch(JSON.stringify(batch?.events), /zq/);
  assert.equal(later?.status.code, SpanStatusCode.UNSET);
  assert.deepEqual(
    group.map((span) => span.parentSpanContext?.spanId),
    [spanId, undefined],
  );
});
