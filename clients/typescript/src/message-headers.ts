/** For `waljet/testing`: the headers that the relay would send for a row, with its default settings. */

export interface StoredRow {
  id: string;
  aggregateType: string;
  eventType: string;
  aggregateId: string;
  tenantId: string | null;
  schemaVersion: number;
  payload: string | null;
  /** The row's own headers, each as a text. */
  headers: Record<string, string> | null;
  /** In the form of the header `Waljet-Commit-Time`. */
  createdAt: string;
  /** The column `seq`, in hexadecimal digits. */
  number: string;
}

export function headersOf(row: StoredRow): Record<string, string> {
  const own = Object.entries(row.headers ?? {}).filter(([name]) => name.toLowerCase() !== "aggregate-id");
  const taken = new Set(own.map(([name]) => name.toLowerCase()));
  const columns = Object.entries({
    "Aggregate-Type": row.aggregateType,
    "Event-Type": row.eventType,
    "Schema-Version": String(row.schemaVersion),
    "Tenant-Id": row.tenantId,
    "Waljet-Payload": row.payload === null ? "null" : null,
  }).filter(([name, value]) => value !== null && !taken.has(name.toLowerCase()));
  return {
    ...Object.fromEntries([...own, ...columns]),
    "Nats-Msg-Id": row.id,
    // A test has no WAL, so only the order of the positions means something.
    "Waljet-Position": `0:1:0/${row.number}:0`,
    "Waljet-Commit-Time": row.createdAt,
    "Waljet-Tenant-Id": row.tenantId ?? "",
    "Aggregate-Id": row.aggregateId,
  };
}
