import { sql } from "drizzle-orm";
import { publish } from "waljet";
import { db } from "./db.js";
import { orders } from "./schema.js";

export function place(customer: string, total: number): Promise<number> {
  return db.transaction(async (tx) => {
    const [order] = await tx.insert(orders).values({ customer, total }).returning();
    await publish(tx, "order.created", order.id, { total }, { tenantId: customer });
    return order.id;
  });
}

/** From now on, the customer gets its own orders as webhooks. */
export async function subscribe(customer: string, url: string): Promise<void> {
  await db.execute(sql`INSERT INTO waljet.target (name, tenant_id, url) VALUES (${customer}, ${customer}, ${url})`);
}
