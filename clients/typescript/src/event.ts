import { hasLargeIntegers, parseExactly } from "./large-integers.js";

/** An event, as it was published. */
export interface Event<Data = unknown> {
  /** The same in each repeat, so it can be the idempotency key of a call to another service. */
  readonly id: string;
  /** Such as `order.created`. */
  readonly type: string;
  readonly aggregateType: string | null;
  /** Empty only in a message that was not stored by waljet's relay. */
  readonly aggregateId: string;
  readonly tenantId: string | null;
  /** The payload's version. It is 1 if the event has none, or if the relay has `headers.schema_version = false`. */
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
  /** A test can set it for `handle`. Without it, the handler sees false. */
  readonly isLastAttempt?: boolean;
  /**
   * Becomes true when the worker shuts down, or when this call can no longer finish the event. A long job can then save
   * its progress, and throw `RetryLater`. A test can set it for `handle`.
   */
  readonly isStopping?: boolean;
}

/** What a handler gets. */
export interface ActiveEvent<Data = unknown> extends Event<Data> {
  /** Aborts when the worker gives the attempt up, as at the handler's `timeout`. Pass it to `fetch`. */
  readonly signal: AbortSignal;
  /** Whether a failure of this call makes the event a dead letter. */
  readonly isLastAttempt: boolean;
}

/** What a handler with `transaction: false` gets. */
export interface EventWithoutTransaction<Tx, Data = unknown> extends ActiveEvent<Data> {
  /** Runs `work` in a transaction that can only read, and returns its result. It does not change the event's state. */
  read<T>(work: (tx: Tx) => T | PromiseLike<T>): Promise<T>;
  /**
   * The event is done when this transaction has committed, even if the handler throws afterwards. So call it once, as
   * the last step, to store the result. To look something up before that, use `read`.
   */
  transaction(work: (tx: Tx) => unknown): Promise<void>;
}

/** Has the members of an event that change while its handler runs. */
interface Source {
  readonly signal: AbortSignal;
  readonly isStopping: boolean;
}

const SOURCE = Symbol("the source of the members that change");

/** All events share these getters, since one for each event is several times slower. */
const SIGNAL = {
  get(this: { [SOURCE]: Source }) {
    return this[SOURCE].signal;
  },
};
const IS_STOPPING = {
  get(this: { [SOURCE]: Source }) {
    return this[SOURCE].isStopping;
  },
};

/** Adds the members of `source`. They are not enumerable, so that the event can be cloned, or sent to a thread. */
export function activate(event: Event, source: Source): ActiveEvent {
  // After a spread, adding a member is slow.
  const copy = Object.defineProperty(Object.assign({ isLastAttempt: false }, event), SOURCE, { value: source });
  Object.defineProperty(copy, "isStopping", IS_STOPPING);
  return Object.defineProperty(copy, "signal", SIGNAL) as ActiveEvent;
}

export function withData(event: ActiveEvent, data: unknown): ActiveEvent {
  // A spread would lose the signal.
  const members = { ...Object.getOwnPropertyDescriptors(event), data: { value: data, enumerable: true } };
  return Object.defineProperties({}, members) as ActiveEvent;
}

/** For a handler with `bigints: false`. */
export function withRoundedIntegers(event: ActiveEvent): ActiveEvent {
  const json = event.data === undefined ? "" : event.payload.toString();
  return hasLargeIntegers(json) ? withData(event, JSON.parse(json)) : event;
}

export function parsePayload(payload: Buffer): unknown {
  if (payload.length === 0) return null;
  try {
    return parseExactly(payload.toString());
  } catch {
    return undefined;
  }
}
