import { inspect } from "node:util";

/** Thrown by a handler for an event that can never be processed. The event becomes a dead letter at once. */
export class Rejected extends Error {
  override readonly name = "Rejected";
}

/** The time limit of a task has passed. */
export class TimedOut extends Error {
  override readonly name = "TimedOut";
}

/** No transaction with the claim could be opened. That is not the fault of the event. */
export class NotClaimed extends Error {
  constructor(cause: unknown) {
    super("could not claim the event", { cause });
  }
}

/** The connection broke in a transaction. */
export class ConnectionLost extends Error {
  /** The server's last words reach either the running statement or the listener of the connection. */
  constructor(ofStatement: unknown, ofConnection?: unknown) {
    const cause = !sqlstate(ofStatement) && sqlstate(ofConnection) ? ofConnection : ofStatement;
    super("lost the connection to the database", { cause });
  }
}

/** Where the libraries keep the details of an error. */
interface Details {
  cause?: unknown;
  code?: unknown;
  /** pg has it in errors of the server. Other errors can have a code of five letters, too. */
  severity?: unknown;
  errors?: unknown[];
  // Prisma has these.
  meta?: { driverAdapterError?: unknown };
  originalCode?: unknown;
  kind?: unknown;
}

/** Returns an error and its causes, the outermost first. */
function chain(error: unknown): Details[] {
  const links: Details[] = [];
  // Causes can form a circle.
  for (let link = error; typeof link === "object" && link !== null && links.length < 8; ) {
    const details: Details = link;
    links.push(details);
    link = details.cause ?? details.meta?.driverAdapterError ?? details.errors?.[0];
  }
  return links;
}

/** Returns the error of this class that is `error` or one of its causes. */
export function findCause<T>(error: unknown, type: abstract new (...args: never[]) => T): T | undefined {
  return chain(error).find((link) => link instanceof type) as T | undefined;
}

/** Returns the code with which PostgreSQL has caused this error. */
export function sqlstate(error: unknown): string | undefined {
  const codes = chain(error).map((link) => link.originalCode ?? (link.severity && link.code));
  return codes.find((code): code is string => typeof code === "string" && /^[0-9A-Z]{5}$/.test(code));
}

/** Prisma passes on these messages of pg without a code. */
const PG_CONNECTION_LOST = /^(?:Connection terminated|Client has encountered a connection error)/;
const PRISMA_CONNECTION_LOST = new Set<unknown>(["ConnectionClosed", "SocketTimeout", "DatabaseNotReachable"]);

export function isConnectionLost(error: unknown): boolean {
  return chain(error).some(
    (link) =>
      link instanceof ConnectionLost ||
      PRISMA_CONNECTION_LOST.has(link.kind) ||
      (link instanceof Error && PG_CONNECTION_LOST.test(link.message)),
  );
}

const REASON_LENGTH = 1000;

/** Describes an error and its causes in one line. */
export function reason(error: unknown): string {
  const messages = chain(error).flatMap((link) => (link instanceof Error && link.message ? [link.message] : []));
  // Each gets its share, because Drizzle puts the whole statement before the server's message.
  const share = Math.floor(REASON_LENGTH / Math.max(messages.length, 1)) - 2;
  const parts = [...new Set(messages.length > 0 ? messages : [inspect(error)])];
  const text = parts
    .map((part) =>
      part
        .replace(/[\s\0]+/g, " ")
        .trim()
        .slice(0, share),
    )
    .join(": ");
  // The cut can leave half of a character, which is not valid in JSON.
  return Buffer.from(text).toString();
}
