import { reason, SQLSTATE, sqlstate } from "./errors.js";
import type { Log } from "./log.js";

/** Claims fail for a moment whenever a dispatcher is replaced. After so many milliseconds, it is another problem. */
const PATIENCE = 5000;

/** Logs failing claims as a state of the worker, and not for each event. */
export class ClaimLog {
  readonly #log: Log;
  #failingSince: number | undefined;
  #hasWarned = false;
  /** A failover begins with refused connections, so the first warning may come before the sign of a standby. */
  #hasNamedStandby = false;

  constructor(log: Log) {
    this.#log = log;
  }

  succeeded(): void {
    if (this.#hasWarned) this.#log.info("can claim events again");
    this.#failingSince = undefined;
    this.#hasWarned = false;
    this.#hasNamedStandby = false;
  }

  failed(error: unknown): void {
    const code = sqlstate(error);
    // Another worker was first, so the connection works.
    if (code === SQLSTATE.claimedByAnother) return;
    const now = performance.now();
    this.#failingSince ??= now;
    const mayBeStandby = code === SQLSTATE.foreignTicket;
    const hasNews = !this.#hasWarned || (mayBeStandby && !this.#hasNamedStandby);
    if (!hasNews || now - this.#failingSince < PATIENCE) return;
    this.#hasWarned = true;
    this.#hasNamedStandby = mayBeStandby;
    const hint = mayBeStandby ? "; the connection may lead to a standby or another database" : "";
    this.#log.warn(`cannot claim events, and gives them back to the dispatcher: ${reason(error)}${hint}`);
  }
}
