/** Warns of an event that the stream cannot store. `waljet init` notes the limit in the comment of schema waljet. */

import { sqlstate } from "./errors.js";
import type { OutboxRow } from "./new-event.js";
import { query, type Row, type Sender } from "./sql.js";
import { warnOnce } from "./warnings.js";

/** Only a longer payload is worth a statement. */
const ORDINARY_LENGTH = 32 * 1024;
/** The relay's own headers have at least so many bytes. */
const HEADER_BYTES = 200;

/** 0 if no limit is known. It needs no privilege, and works without the schema. */
const READ_LIMIT = `SELECT CAST(coalesce(max(CAST(mark[1] AS bigint)), 0) AS text) FROM regexp_matches(
  obj_description(to_regnamespace('waljet'), 'pg_namespace'), 'waljet.max_message [^ ]+ ([0-9]{1,15})', 'g') mark`;

export async function warnOfTooLarge(sender: Sender, rows: OutboxRow[]): Promise<void> {
  const large = rows.filter((row) => payloadIn(row).length > ORDINARY_LENGTH);
  if (large.length === 0) return;
  const [result = {}] = await query(sender, READ_LIMIT).catch(ignoreUnsent);
  const limit = Number(Object.values(result)[0]);
  if (!limit) return;
  for (const [, aggregateType, eventType] of large.filter((row) => exceeds(payloadIn(row), limit - HEADER_BYTES))) {
    warnOnce(
      `an event ${aggregateType}.${eventType} is too large for the stream, whose limit is ${limit} bytes with all ` +
        "headers. It becomes a dead letter, for which the later events of its aggregate wait. Store the content " +
        "elsewhere, and publish its id. If you have raised max_payload of NATS, run: waljet init",
    );
  }
}

function payloadIn([, , , , payload]: OutboxRow): string {
  return payload ?? "";
}

/** If the caller has not awaited `publish`, its transaction may be over. An error of the server aborts one, though. */
function ignoreUnsent(cause: unknown): Row[] {
  if (sqlstate(cause)) throw cause;
  return [];
}

/** PostgreSQL adds a blank after each comma and colon outside of strings. */
function exceeds(payload: string, limit: number): boolean {
  const bytes = Buffer.byteLength(payload);
  if (2 * bytes <= limit) return false;
  return bytes + payload.replace(/\\./g, "").replace(/"[^"]*"|[^",:]+/g, "").length > limit;
}
