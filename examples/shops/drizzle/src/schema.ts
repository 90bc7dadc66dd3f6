import { integer, pgTable, serial, text } from "drizzle-orm/pg-core";

export { outbox } from "waljet/drizzle";

export const orders = pgTable("orders", {
  id: serial().primaryKey(),
  customer: text().notNull(),
  total: integer().notNull(),
});

export const invoices = pgTable("invoices", {
  orderId: integer("order_id").references(() => orders.id),
  total: integer().notNull(),
});
