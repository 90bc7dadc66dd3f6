// The README's worker, for Node. Copy it into your project, and run:
//
//   npm install "git+file://$CLONE" pg
//   waljet dev -- node shop.mjs
import pg from "pg";
import { publish, Worker } from "waljet";
import { database } from "waljet/pg";  // or Drizzle, Prisma, Kysely, Knex

const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });
await pool.query("CREATE TABLE IF NOT EXISTS orders (id serial PRIMARY KEY, total integer)");
await pool.query("CREATE TABLE IF NOT EXISTS invoice (order_id integer, total integer)");

const worker = new Worker("billing", database(pool));
worker.on("order.created", async (event, tx) => {  // what you write through tx happens once
  await tx.query("INSERT INTO invoice VALUES ($1, $2)", [event.aggregateId, event.data.total]);
  console.log(`invoice for order ${event.aggregateId}`);
});
await worker.declare();                // creates the consumer

const client = await pool.connect();
await client.query("BEGIN");           // the order and its event are one transaction
const { rows } = await client.query("INSERT INTO orders (total) VALUES (99) RETURNING id");
await publish(client, "order.created", rows[0].id, { total: 99 });
await client.query("COMMIT");
client.release();

await worker.run();
await pool.end();
