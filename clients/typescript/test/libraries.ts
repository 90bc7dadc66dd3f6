/** The database libraries behind one interface, so that each test runs with all of them. */

import { test } from "node:test";
import { PrismaPg } from "@prisma/adapter-pg";
import postgres from "@prisma/orm-postgres/runtime";
import { sql } from "drizzle-orm";
import { drizzle } from "drizzle-orm/node-postgres";
import { pgTable, serial, text } from "drizzle-orm/pg-core";
import pg from "pg";
import type { Database, Queryable } from "waljet";
import * as withDrizzle from "waljet/drizzle";
import * as withPg from "waljet/pg";
import * as withPrisma from "waljet/prisma";
import { PrismaClient } from "./generated/client/client.js";
import { contract, template } from "./prisma8-contract.js";
import { INVOICE, newDatabase, OUTBOX } from "./servers.js";

export interface Library<Tx> {
  url: string;
  /** The pool, database or client. */
  db: Queryable;
  database: Database<Tx>;
  /** Runs a transaction as a service does, without waljet. */
  transaction<T>(work: (tx: Queryable) => Promise<T>): Promise<T>;
  bill(tx: Tx, eventId: string, orderId: string): Promise<unknown>;
  execute(tx: Tx, statement: string): Promise<unknown>;
  /** Runs `work` behind a savepoint, in the way of the library. */
  nested(tx: Tx, work: (tx: Tx) => Promise<unknown>): Promise<unknown>;
  close(): Promise<void>;
}

export function pgLibrary(url: string): Library<pg.PoolClient> {
  const pool = new pg.Pool({ connectionString: url });
  return {
    url,
    db: pool,
    database: withPg.database(pool),
    async transaction(work) {
      const client = await pool.connect();
      try {
        await client.query("BEGIN");
        const result = await work(client);
        await client.query("COMMIT");
        return result;
      } finally {
        client.release(true);
      }
    },
    bill: (tx, ...values) => tx.query("INSERT INTO invoice (event_id, order_id) VALUES ($1, $2)", values),
    execute: (tx, statement) => tx.query(statement),
    async nested(tx, work) {
      await tx.query("SAVEPOINT part");
      await work(tx).catch((error) => tx.query("ROLLBACK TO part").then(() => Promise.reject(error)));
    },
    close: () => pool.end(),
  };
}

// Without names for the columns: the adapter has to keep the database's `casing`.
const invoice = pgTable("invoice", { n: serial().primaryKey(), eventId: text().notNull(), orderId: text().notNull() });

function drizzleLibrary(url: string): Library<withDrizzle.Transaction<{ invoice: typeof invoice }>> {
  const db = drizzle(url, { schema: { invoice }, casing: "snake_case" });
  return {
    url,
    db,
    database: withDrizzle.database(db),
    transaction: (work) => db.transaction(work),
    async bill(tx, eventId, orderId) {
      await tx.query.invoice.findFirst();
      return tx.insert(invoice).values({ eventId, orderId });
    },
    execute: (tx, statement) => tx.execute(sql.raw(statement)),
    nested: (tx, work) => tx.transaction(work),
    close: () => db.$client.end(),
  };
}

/** A driver that our adapter does not know, so that it has to use Prisma's own transactions. */
export function otherDriver(url: string): PrismaPg {
  return Object.assign(new PrismaPg({ connectionString: url }), { adapterName: "other" });
}

export function prismaLibrary(
  url: string,
  adapter = new PrismaPg({ connectionString: url }),
): Library<withPrisma.Transaction<PrismaClient>> & { db: PrismaClient } {
  const prisma = new PrismaClient({ adapter });
  return {
    url,
    db: prisma,
    database: withPrisma.database(prisma),
    transaction: (work) => prisma.$transaction(work, { maxWait: 60_000, timeout: 60_000 }),
    bill: (tx, eventId, orderId) => tx.invoice.create({ data: { eventId, orderId } }),
    execute: (tx, statement) => tx.$executeRawUnsafe(statement),
    nested: (tx, work) => tx.$transaction(work),
    close: () => prisma.$disconnect(),
  };
}

const prisma8 = (url: string) => postgres({ contract, url, verifyContractSignature: false });

function prisma8Library(url: string): Library<withPrisma.Prisma8Transaction<ReturnType<typeof prisma8>>> {
  const db = prisma8(url);
  return {
    url,
    db,
    database: withPrisma.database(db),
    transaction: (work) => db.transaction(work),
    bill: (tx, eventId, orderId) => tx.orm.public.Invoice.create({ eventId, orderId }),
    execute: (tx, statement) => tx.execute(tx.raw.sql(template(statement)).affectedCount().build()),
    nested: (tx, work) => tx.transaction(work),
    close: () => db.close(),
  };
}

/** Declares a test for each library, with a database that has an outbox and a table `invoice`. */
export function testEach(name: string, body: <Tx extends Queryable>(library: Library<Tx>) => Promise<void>): void {
  const declare = <Tx extends Queryable>(title: string, open: (url: string) => Library<Tx>) =>
    test(`${title}: ${name}`, async (t) => {
      const library = open(await newDatabase(OUTBOX, INVOICE));
      t.after(() => library.close());
      await body(library);
    });
  declare("pg", pgLibrary);
  declare("Drizzle", drizzleLibrary);
  declare("Prisma", prismaLibrary);
  declare("Prisma 8", prisma8Library);
  declare("Prisma with another driver", (url) => prismaLibrary(url, otherDriver(url)));
}
