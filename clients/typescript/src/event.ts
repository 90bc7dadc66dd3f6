/** An event, as a handler gets it. */
export interface Event<Data = unknown> {
  /** The same in each repeat, so it can be the idempotency key of a call to another service. */
  readonly id: string;
  /** Such as `order.created`. */
  readonly type: string;
  readonly aggregateType: string | null;
  /** Empty only in a message that was not stored by waljet's relay. */
  readonly aggregateId: string;
  readonly tenantId: string | null;
  /** Always 1 unless the relay has `headers.schema_version = true`. */
  readonly schemaVersion: number;
  /** The payload, parsed as JSON. It is `null` for an empty payload, and `undefined` for one that is not JSON. */
  readonly data: Data;
  readonly payload: Buffer;
  /** All headers of the message, decoded. */
  readonly headers: Readonly<Record<string, string>>;
  /** `null` in a copy that `waljet replay` has made from the table. */
  readonly committedAt: Date | null;
  /** 1 at first. It grows with each failed attempt. */
  readonly attempt: number;
}

/** What a handler with `transaction: false` gets. */
export interface EventWithoutTransaction<Tx, Data = unknown> extends Event<Data> {
  /** Aborts at the handler's `timeout`. Pass it to `fetch`. */
  readonly signal: AbortSignal;
  /** Runs `work` in the transaction that claims the event. When that has committed, the event is done. */
  transaction(work: (tx: Tx) => unknown): Promise<void>;
}

export function parsePayload(payload: Buffer): unknown {
  if (payload.length === 0) return null;
  try {
    return JSON.parse(payload.toString());
  } catch {
    return undefined;
  }
}
