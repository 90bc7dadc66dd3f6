// Receives webhooks: verifies the signature, and processes each event once. Needs WEBHOOK_SECRET, PORT, and PGHOST and the like.

import { createServer } from 'node:http';
import { buffer } from 'node:stream/consumers';
import pg from 'pg';
import { Webhook } from 'standardwebhooks';

const LONGEST_BODY = 2 << 20;
const webhook = new Webhook(process.env.WEBHOOK_SECRET);
const pool = new pg.Pool().on('error', console.error);

// The id and the effect are one statement, and so one transaction. A request with the same id waits for it, and then does nothing.
const ONCE = `
  WITH new AS (INSERT INTO webhook_seen (id) VALUES ($1) ON CONFLICT DO NOTHING RETURNING id)
  INSERT INTO received_order (data) SELECT $2 FROM new`;

/**
 * @param {import('node:http').IncomingMessage} request
 * @returns {Promise<number>} the status of the answer
 */
async function handle(request) {
  if (!(Number(request.headers['content-length']) <= LONGEST_BODY)) return 413;
  let event;
  try {
    // Verify the bytes as they came: JSON that was parsed and written again has another signature.
    event = webhook.verify(await buffer(request), request.headers);
  } catch {
    return 401;
  }
  try {
    if (event.type === 'order.created') await pool.query(ONCE, [request.headers['webhook-id'], JSON.stringify(event.data)]);
  } catch (error) {
    console.error(error);
    return 503; // The event comes again.
  }
  return 204; // Only after the commit. Also for an id that is known, and for a type that is not.
}

createServer(async (request, response) => response.writeHead(await handle(request)).end()).listen(Number(process.env.PORT), '127.0.0.1');
