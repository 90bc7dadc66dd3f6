/** Carries a trace from the producer to the handler, if the service has OpenTelemetry. */

import type { Event } from "./event.js";

type Api = typeof import("@opentelemetry/api");

let loading: Promise<Api | undefined> | undefined;

function load(): Promise<Api | undefined> {
  loading ??= import("@opentelemetry/api").catch(() => undefined);
  return loading;
}

/** Returns `traceparent` and the other headers of the current trace. */
export async function traceHeaders(): Promise<Record<string, string>> {
  const [api, headers] = [await load(), {}];
  api?.propagation.inject(api.context.active(), headers);
  return headers;
}

/** Runs `work` in a span. For one event, that is a child of the producer's span. A batch has a link to each. */
export async function traced(consumer: string, events: readonly Event[], work: () => Promise<void>): Promise<void> {
  const api = await load();
  const [first] = events;
  // Without a propagator, the service has only the API, because another package depends on it.
  if (!api || !first || api.propagation.fields().length === 0) return work();

  const producers = events.map((event) => api.propagation.extract(api.ROOT_CONTEXT, event.headers));
  const links = producers
    .flatMap((producer) => api.trace.getSpanContext(producer) ?? [])
    .map((context) => ({ context }));
  const attributes = {
    "messaging.system": "nats",
    "messaging.operation.type": "process",
    "messaging.consumer.group.name": consumer,
    ...(events.length > 1 ? { "messaging.batch.message_count": events.length } : { "messaging.message.id": first.id }),
  };
  const options = { kind: api.SpanKind.CONSUMER, links, attributes };
  const parent = (events.length === 1 && producers[0]) || api.ROOT_CONTEXT;
  return api.trace.getTracer("waljet").startActiveSpan(`process ${first.type}`, options, parent, async (span) => {
    try {
      await work();
    } catch (error) {
      span.recordException(error instanceof Error ? error : String(error));
      span.setStatus({ code: api.SpanStatusCode.ERROR });
      throw error;
    } finally {
      span.end();
    }
  });
}
