import { sql } from "drizzle-orm";
import { bigint, check, customType, index, integer, jsonb, pgTable, text, timestamp, uuid } from "drizzle-orm/pg-core";

const xid8 = customType<{ data: string }>({ dataType: () => "xid8" });

export interface OutboxOptions {
  /** Whether the table has the index that a polling relay needs, and with it `waljet dev`. Default: true. */
  polling?: boolean;
}

/** Returns the definition of the table that `waljet schema` creates. drizzle-kit drops whatever it does not know. */
export function outboxTable({ polling = true }: OutboxOptions = {}) {
  return pgTable(
    "outbox",
    {
      id: uuid("id").primaryKey().defaultRandom(),
      aggregateType: text("aggregate_type").notNull(),
      aggregateId: text("aggregate_id").notNull(),
      eventType: text("event_type").notNull(),
      payload: jsonb("payload"),
      headers: jsonb("headers").$type<Record<string, string>>().notNull().default({}),
      tenantId: text("tenant_id"),
      schemaVersion: integer("schema_version").notNull().default(1),
      createdAt: timestamp("created_at", { withTimezone: true }).notNull().defaultNow(),
      seq: bigint("seq", { mode: "bigint" }).generatedAlwaysAsIdentity(),
      xid: xid8("xid").notNull().default(sql`pg_current_xact_id()`),
    },
    (table) => [
      check("outbox_aggregate_type_check", sql`aggregate_type <> ''`),
      check("outbox_aggregate_id_check", sql`aggregate_id <> ''`),
      check("outbox_event_type_check", sql`event_type <> ''`),
      check("outbox_headers_check", sql`jsonb_typeof(headers) = 'object'`),
      check("outbox_schema_version_check", sql`schema_version > 0`),
      check(
        "event_has_at_most_64_mib",
        sql`coalesce(octet_length(payload::text), 0) + octet_length(headers::text)
          + coalesce(octet_length(tenant_id), 0) + octet_length(aggregate_type) + octet_length(aggregate_id)
          + octet_length(event_type) <= 67108864`,
      ),
      ...(polling ? [index("outbox_waljet_poll").on(table.xid, table.seq)] : []),
    ],
  );
}

/** The outbox. Export it from your schema. */
export const outbox = outboxTable();
