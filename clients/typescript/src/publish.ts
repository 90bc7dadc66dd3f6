import { randomUUID } from "node:crypto";
import { channel } from "node:diagnostics_channel";
import { type Queryable, query, senderOf } from "./sql.js";
import { traceHeaders } from "./tracing.js";

export interface PublishOptions {
  /** Whose event it is. Webhooks go only to the targets of this tenant. */
  tenantId?: string | number | bigint | null | undefined;
  /** The version of the schema of `data`. Default: 1. */
  schemaVersion?: number | undefined;
  /** Further headers of the message. */
  headers?: Record<string, string> | undefined;
}

/** Gets the id of each published event. `waljet/testing` listens to it. */
export const publishedIds = channel("waljet:publish");

// Without RETURNING, the service's role needs only the privilege INSERT.
const INSERT = `
  INSERT INTO public.outbox (id, aggregate_type, event_type, aggregate_id, payload, headers, tenant_id, schema_version)
  VALUES ($1::text::uuid, $2, $3, $4, $5::text::jsonb, $6::text::jsonb, $7, $8::text::integer)`;

/**
 * Inserts an event into the outbox, and returns its id. The event is sent if, and only if, `tx` commits.
 *
 * @param tx The transaction that changes the data: a client of pg, or a transaction of Drizzle or Prisma.
 * @param type The kind of aggregate and what has happened to it, such as `order.created`.
 * @param aggregateId Which one it is. The events of one aggregate keep their order.
 * @param data The content, as `JSON.stringify` takes it.
 */
export async function publish(
  tx: Queryable,
  type: string,
  aggregateId: string | number | bigint,
  data?: unknown,
  options: PublishOptions = {},
): Promise<string> {
  const [, aggregateType, eventType] = /^([^.]+)\.(.+)$/s.exec(type) ?? [];
  if (!aggregateType || !eventType) {
    throw new TypeError(`the event's type is ${JSON.stringify(type)}, expected two parts such as "order.created"`);
  }
  const id = randomUUID();
  await query(senderOf(tx), INSERT, [
    id,
    aggregateType,
    eventType,
    idText("aggregateId", aggregateId),
    JSON.stringify(data) ?? null,
    JSON.stringify({ ...(await traceHeaders()), ...options.headers }),
    options.tenantId === undefined || options.tenantId === null ? null : idText("tenantId", options.tenantId),
    String(options.schemaVersion ?? 1),
  ]);
  publishedIds.publish(id);
  return id;
}

/** Refuses what would put all events under one id, such as "undefined" or "[object Object]". */
function idText(name: string, id: unknown): string {
  if ((typeof id === "string" && id !== "") || typeof id === "bigint" || Number.isFinite(id)) return String(id);
  throw new TypeError(`${name} is ${id === "" ? "empty" : String(id)}, expected a string or a number`);
}
