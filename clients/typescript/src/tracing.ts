/**
 * Carries a trace from the producer to the handler, if the service has OpenTelemetry.
 *
 * This module does not import the API: a bundler would fail if that package is absent, and `publish` cannot wait for
 * an import. It uses the object in which all copies of the API register the service's providers.
 */

import type {
  Context,
  ContextManager,
  Span,
  TextMapGetter,
  TextMapPropagator,
  TracerProvider,
} from "@opentelemetry/api";
import { reason, stackLines } from "./errors.js";
import type { Event } from "./event.js";
import { findRetryLater } from "./retry-later.js";

interface Providers {
  trace?: TracerProvider;
  context?: ContextManager;
  propagation?: TextMapPropagator;
}

const PROVIDERS = Symbol.for("opentelemetry.js.api.1");
const SPAN = Symbol.for("OpenTelemetry Context Key SPAN");
const [KIND_CONSUMER, STATUS_ERROR] = [4, 2];

const GETTER: TextMapGetter<Event["headers"]> = { keys: Object.keys, get: (headers, name) => headers[name] };

function providers(): Providers {
  return (globalThis as { [PROVIDERS]?: Providers })[PROVIDERS] ?? {};
}

/** Returns `traceparent` and the other headers of the current trace. */
export function traceHeaders(): Record<string, string> {
  const { context, propagation } = providers();
  const headers: Record<string, string> = {};
  if (context) propagation?.inject(context.active(), headers, { set: Reflect.set });
  return headers;
}

/** Runs `work` in a span. For one event, that is a child of the producer's span. A batch has a link to each. */
export function traced(consumer: string, events: readonly Event[], work: () => Promise<void>): Promise<void> {
  const { trace, context, propagation } = providers();
  const [first] = events;
  if (!context || !propagation || !first) return work();

  // The worker may have been started inside a span, which has nothing to do with these events.
  const root = context.active().deleteValue(SPAN);
  const producers = events.map((event) => propagation.extract(root, event.headers, GETTER));
  const parent = (events.length === 1 && producers[0]) || root;
  if (!trace) return context.with(parent, work);

  const links = producers
    .flatMap((producer) => spanOf(producer) ?? [])
    .map((span) => ({ context: span.spanContext() }));
  const attributes = {
    "messaging.system": "nats",
    "messaging.operation.type": "process",
    "messaging.consumer.group.name": consumer,
    ...(events.length > 1 ? { "messaging.batch.message_count": events.length } : { "messaging.message.id": first.id }),
  };
  const options = { kind: KIND_CONSUMER, links, attributes };
  return trace.getTracer("waljet").startActiveSpan(`process ${first.type}`, options, parent, async (span) => {
    try {
      await work();
    } catch (error) {
      if (!findRetryLater(error)) recordError(span, error, events);
      throw error;
    } finally {
      span.end();
    }
  });
}

function spanOf(context: Context): Span | undefined {
  return context.getValue(SPAN) as Span | undefined;
}

/** Records an error as the log has it, without the values of rows and payloads. */
function recordError(span: Span, error: unknown, events: readonly Event[]): void {
  const payloads = events.map(({ data }) => data);
  const message = reason(error, payloads);
  span.setStatus({ code: STATUS_ERROR });
  try {
    const { name } = error as Error;
    span.recordException({ name, message, stack: `${name}: ${message}${stackLines(error)}` });
  } catch {
    // The error is null, or has a getter that throws. That must not replace the error itself.
    span.recordException(message);
  }
}
