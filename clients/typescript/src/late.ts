/**
 * Refuses a statement that a handler sends after its attempt has ended, as from `forEach(async …)` after a `fetch`.
 *
 * Mostly nobody awaits that function. Its error would then end the process, with the handlers of all other events. So
 * for a moment, we take Node's unhandled rejections, and turn this one into a warning.
 */

import { reason } from "./errors.js";

const LATE = "the transaction of this event has ended: the handler has timed out, or did not await a query";

/** For how many milliseconds we listen. The error needs only some steps of the event loop through a library. */
const LISTEN_FOR = 1000;

let listening: NodeJS.Timeout | undefined;

/** Returns the error for such a statement. */
export function lateStatement(): Error {
  if (listening) {
    listening.refresh();
  } else {
    process.on("unhandledRejection", onUnhandled);
    listening = setTimeout(stopListening, LISTEN_FOR).unref();
  }
  return new Error(LATE);
}

function stopListening(): void {
  process.off("unhandledRejection", onUnhandled);
  listening = undefined;
}

function onUnhandled(error: unknown): void {
  if (reason(error).includes(LATE)) {
    process.emitWarning(`waljet has refused a statement, whose write is lost: ${LATE}`, "LateStatementWarning");
  } else if (process.listenerCount("unhandledRejection") === 1 && endsAtUnhandledRejections()) {
    // As Node does without a listener.
    throw error;
  }
}

function endsAtUnhandledRejections(): boolean {
  const flags = [process.env.NODE_OPTIONS, ...process.execArgv].join(" ");
  const modes = Array.from(flags.matchAll(/--unhandled[-_]rejections[= ]([a-z-]+)/g), ([, mode]) => mode);
  return (modes.at(-1) ?? "throw") === "throw";
}
