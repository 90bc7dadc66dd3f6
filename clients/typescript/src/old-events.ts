/** Warns if a new consumer is about to repeat the past: a handler that sends mail would write to all past customers. */

import { literal, type Row } from "./sql.js";

/** Runs a statement in a transaction of its own, and returns its first row. */
export type Ask = (statement: string) => Promise<Row | undefined>;

/** A larger outbox would hold the start up. */
const MOST_ROWS = 1_000_000;

const MAY_READ_OUTBOX = "SELECT has_table_privilege(to_regclass('public.outbox'), 'SELECT') AS allowed";

// The counts are texts, because each library has its own type for a bigint.
const countRows = (patterns: string) => `
  SELECT (count(*) FILTER (
      WHERE aggregate_type || '.' || event_type LIKE ANY (${patterns}) OR event_type LIKE ANY (${patterns})
    ))::text AS matching, count(*)::text AS total
  FROM (SELECT aggregate_type, event_type FROM public.outbox LIMIT ${MOST_ROWS}) AS sample`;

const countStored = (condition: string) => `
  SELECT max((mark ->> 'sequence')::bigint)::text AS stored
  FROM jsonb_array_elements(waljet.stream_marks()) AS mark WHERE ${condition}`;

/** Returns nothing if the database shows that there are no such events. A worker cannot ask the stream itself. */
export async function warningAboutOldEvents(
  ask: Ask,
  patterns: readonly string[],
  stream: string | undefined,
): Promise<string | undefined> {
  const amount = amountOf(stream ? NO_ROWS : await rowsOf(ask, patterns), await storedIn(ask, stream));
  return (
    amount &&
    `this consumer is new, so its handlers (${patterns.join(", ")}) get ${amount}. ` +
      'A new consumer with start: "new" gets only the events that follow. To get the old events without this ' +
      'warning, set start: "first". This consumer now keeps its start, until you remove it with ' +
      "`waljet consumers remove`. To give a consumer another name, use `waljet consumers rename`"
  );
}

interface Rows {
  matching: number;
  total: number;
}

const NO_ROWS: Rows = { matching: 0, total: 0 };

function amountOf({ matching, total }: Rows, stored: number | undefined): string | undefined {
  const isComplete = total < MOST_ROWS;
  if (matching > 0) return `${isComplete ? "about" : "at least"} ${matching} old events`;
  if (stored !== undefined) return stored > total ? `up to ${stored - total} old events` : undefined;
  return total > 0 && isComplete ? undefined : "all old events that the stream has";
}

async function rowsOf(ask: Ask, patterns: readonly string[]): Promise<Rows> {
  const likes = patterns.map((pattern) => literal(pattern.replace(/[\\%_]/g, "\\$&").replaceAll("*", "%")));
  try {
    if (!(await ask(MAY_READ_OUTBOX))?.allowed) return NO_ROWS;
    const row = await ask(countRows(`ARRAY[${likes}]`));
    return { matching: Number(row?.matching), total: Number(row?.total) };
  } catch {
    // The table has other columns.
    return NO_ROWS;
  }
}

/** Returns how many events the relay of this database has stored, if the worker's role may know that. */
async function storedIn(ask: Ask, stream: string | undefined): Promise<number | undefined> {
  const row = await ask(countStored(stream ? `mark ->> 'stream' = ${literal(stream)}` : "true")).catch(() => {});
  return row?.stored ? Number(row.stored) : undefined;
}
