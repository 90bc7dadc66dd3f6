/** Our errors, and what the worker reads from those of others. No function here throws, whatever it is given. */

import { inspect } from "node:util";
import { describeIssues, type Issue, issuesOf } from "./misfits.js";

/** Marks our errors. `instanceof` would fail if a program has the package twice, as an ES module and as CommonJS. */
const KIND: unique symbol = Symbol.for("waljet.error");

type Kind = "Rejected" | "RetryLater" | "TimedOut" | "NotClaimed" | "ConnectionLost" | "UnusableClient";

export function mark(type: { prototype: Error }, kind: Kind): void {
  Object.defineProperty(type.prototype, KIND, { value: kind });
}

/** Thrown by a handler for an event that can never be processed. The event becomes a dead letter at once. */
export class Rejected extends Error {
  override readonly name = "Rejected";

  static {
    mark(Rejected, "Rejected");
  }
}

/** The time limit of a task has passed. */
export class TimedOut extends Error {
  override readonly name = "TimedOut";

  static {
    mark(TimedOut, "TimedOut");
  }
}

/** No transaction could be opened, or its claim has failed. That is not the fault of the event. */
export class NotClaimed extends Error {
  constructor(cause: unknown) {
    super("could not claim the event", { cause });
  }

  static {
    mark(NotClaimed, "NotClaimed");
  }
}

/** An adapter has found out, with its first connection, that it cannot work with the user's client. */
export class UnusableClient extends Error {
  static {
    mark(UnusableClient, "UnusableClient");
  }
}

/** The connection broke in a transaction. */
export class ConnectionLost extends Error {
  /** The server's last words reach either the running statement or the listener of the connection. */
  constructor(ofStatement: unknown, ofConnection?: unknown) {
    const cause = !sqlstate(ofStatement) && sqlstate(ofConnection) ? ofConnection : ofStatement;
    super("lost the connection to the database", { cause });
  }

  static {
    mark(ConnectionLost, "ConnectionLost");
  }
}

/** The codes of PostgreSQL and of schema `waljet` that decide what this library does. */
export const SQLSTATE = {
  claimedByAnother: "WJ001",
  foreignTicket: "WJ002",
  otherStream: "WJ004",
  otherRole: "WJ005",
  tooManyConsumers: "WJ006",
  readOnly: "25006",
  transactionAborted: "25P02",
  idleForTooLong: "25P03",
  noSchema: "3F000",
  noColumn: "42703",
  otherType: "42804",
  noFunction: "42883",
  noPrivilege: "42501",
} as const;

/** Where the libraries keep the details of an error. */
interface Details {
  [KIND]?: unknown;
  message?: unknown;
  stack?: unknown;
  cause?: unknown;
  code?: unknown;
  /** pg has it in errors of the server. Other errors can have a code of five letters, too. */
  severity?: unknown;
  errors?: unknown;
  // Prisma has these.
  meta?: { driverAdapterError?: unknown; code?: unknown };
  originalCode?: unknown;
  kind?: unknown;
}

/** What was read of one error. Reading the error itself can throw, since it can have getters or be a proxy. */
interface Link {
  ourKind: unknown;
  prismaKind: unknown;
  message: string;
  stack: string;
  code: unknown;
  /** Set if a schema has thrown the error. Its message can then quote the payload. */
  issues: readonly Issue[] | undefined;
  /** Its cause, and the members of a group. */
  inner: unknown[];
}

function read(error: unknown): Link | undefined {
  if (typeof error !== "object" || error === null) return undefined;
  try {
    const { [KIND]: ourKind, kind, message, stack, cause, code, severity, errors, meta, originalCode }: Details = error;
    return {
      ourKind,
      prismaKind: kind,
      // A plain object is not an error, and is shown with all of its members.
      message: typeof message === "string" && typeof stack === "string" ? message : "",
      stack: typeof stack === "string" ? stack : "",
      code: originalCode ?? (severity ? code : meta?.code),
      issues: issuesOf(error),
      inner: [cause ?? meta?.driverAdapterError, ...(Array.isArray(errors) ? errors : [])].filter(Boolean),
    };
  } catch {
    return undefined;
  }
}

/** Returns an error and its causes, the outermost first. Of a group, it follows the first member. */
function chain(error: unknown): Link[] {
  const links: Link[] = [];
  // Causes can form a circle.
  for (let link = read(error); link && links.length < 8; link = read(link.inner[0])) links.push(link);
  return links;
}

/** Getters can make up new causes without end. */
const SEARCH_LIMIT = 10_000;

/** Returns our error of this kind if it is `error`, one of its causes, or a member of a group among them. */
export function findCause(error: unknown, kind: Kind): unknown {
  const candidates = new Set([error]);
  for (const candidate of candidates) {
    const link = read(candidate);
    if (link?.ourKind === kind) return candidate;
    if (candidates.size < SEARCH_LIMIT) for (const inner of link?.inner ?? []) candidates.add(inner);
  }
  return undefined;
}

/** Returns the code with which PostgreSQL has caused this error. */
export function sqlstate(error: unknown): string | undefined {
  const codes = chain(error).map((link) => link.code);
  return codes.find((code): code is string => typeof code === "string" && /^[0-9A-Z]{5}$/.test(code));
}

/** pg has no code for these errors. */
const PG_CONNECTION_LOST = /^(?:Connection terminated unexpectedly|Client has encountered a connection error)/;
const PRISMA_CONNECTION_LOST = new Set<unknown>(["ConnectionClosed", "SocketTimeout", "DatabaseNotReachable"]);

export function isConnectionLost(error: unknown): boolean {
  return chain(error).some(
    ({ ourKind, prismaKind, message }) =>
      ourKind === "ConnectionLost" || PRISMA_CONNECTION_LOST.has(prismaKind) || PG_CONNECTION_LOST.test(message),
  );
}

/** The words with which pg, Prisma and Knex give up waiting for a free connection. */
const POOL_TIMEOUT =
  /timeout exceeded when trying to connect|Unable to start a transaction in|Timeout acquiring a conn/;

export function isPoolTimeout(error: unknown): boolean {
  return chain(error).some(({ message }) => POOL_TIMEOUT.test(message));
}

const REASON_LENGTH = 1000;

/** Describes an error and its causes in one line. What a schema has said about `payloads` gets none of their values. */
export function reason(error: unknown, payloads?: unknown): string {
  const code = sqlstate(error);
  const messages = chain(error).flatMap((link) => withoutValues(messageOf(link, payloads), code) || []);
  // Each gets its share, because the outer messages can be long.
  const share = Math.floor(REASON_LENGTH / Math.max(messages.length, 1)) - 2;
  const parts = [...new Set(messages.length > 0 ? messages : [describe(error)])];
  const text = parts.map((part) => shorten(part.replace(/[\s\0]+/g, " ").trim(), share)).join(": ");
  // The cut can leave half of a character, which is not valid in JSON.
  return Buffer.from(text).toString();
}

function messageOf({ message, issues }: Link, payloads: unknown): string {
  try {
    return issues ? `a schema has refused a value: ${describeIssues(issues, payloads)}` : message;
  } catch {
    return "a schema has refused a value";
  }
}

/** Drizzle's message is the statement with its parameters, and Knex puts the statement before the server's message. */
const STATEMENT = /^Failed query: .*|^\s*(?:select|insert|update|delete|merge|with|call)\b.*? - /is;
/** Prisma 6 adds the detail, which quotes the row. */
const DETAIL = /(?:\sDETAIL: |, detail: Some\().*/s;
/** From the first quotation mark, in any of the server's languages, to the last one or else to the end. */
const QUOTED = /["'«»](?:.*["'«»]|.*)/s;

/** A data exception (class 22) also quotes the value. With 22023, waljet's own functions explain their arguments. */
function withoutValues(message: string, code: string | undefined): string {
  const text = (code ? message.replace(STATEMENT, "") : message).replace(/\nparams: .*/s, "").replace(DETAIL, "");
  const hidden = (part: string) => part.replace(QUOTED, '"…"');
  // Without a code, a handler may have copied the server's message into an error of its own.
  return code?.startsWith("22") && code !== "22023" ? hidden(text) : text.replace(/invalid input .*/s, hidden);
}

/** Keeps both ends of a text, because Prisma quotes the caller's code before it says what is wrong. */
function shorten(text: string, length: number): string {
  const half = Math.floor((length - 3) / 2);
  return text.length <= length ? text : `${text.slice(0, half)} … ${text.slice(-half)}`;
}

/** Shows any value in a message. */
export function describe(value: unknown): string {
  try {
    return inspect(value);
  } catch {
    return "a value that cannot be printed";
  }
}

/** Returns the lines of an error's stack that name places in the code, each after a line feed. */
export function stackLines(error: unknown): string {
  const lines = read(error)?.stack.match(/\n +at .*/g);
  return lines?.join("") ?? "";
}

/** Returns such lines for the error and for each of its causes that has any. */
export function framesOfCauses(error: unknown): string[][] {
  const stacks = chain(error).map(({ stack }) => stack.match(/\n +at .*/g));
  return stacks.filter((frames) => frames !== null);
}
