/** What a worker does about a dispatcher that is older than this library, and ignores what it does not know. */

import type { Handler } from "./handlers.js";
import type { Log } from "./log.js";
import type { Reply, Terms } from "./protocol.js";

/** The revisions of the protocol that have added these features. */
const [WITH_SILENCE, WITH_LIMITS, WITH_GROUPS, WITH_HANDLER_RULES, WITH_JOBS] = [2, 3, 4, 5, 6];
const RELEASES: Record<number, string> = { [WITH_HANDLER_RULES]: "0.4.0", [WITH_JOBS]: "0.5.0" };
const NEEDED: Record<string, number> = { maxSilence: WITH_SILENCE, group: WITH_GROUPS };

const UPGRADE = "upgrade the dispatcher, and run `waljet init --consumer` for this database";

export class Revisions {
  /** The options that the user has set, each with the revision that it needs. */
  readonly #needs: [option: string, revision: number][];
  readonly #hasDefaultRetries: boolean;
  readonly #log: Log;
  readonly #warnings = new Set<string>();
  /** The revision of the latest reply. */
  #current = WITH_JOBS;

  constructor({ maxSilence, fair, retryFor, attempts }: Terms, handlers: readonly Handler[], log: Log) {
    const limits = handlers.flatMap(({ rate, maxRunning, per, group }) =>
      Object.entries({ rate, maxRunning, per, group }),
    );
    this.#needs = [...Object.entries({ fair, retryFor, maxSilence }), ...limits]
      .filter(([, value]) => value)
      .map(([option]) => [option, NEEDED[option] ?? WITH_LIMITS]);
    const rules = handlers.flatMap(({ rate, burst, limit, retryFor, attempts }) =>
      Object.entries({ rate: rate?.endsWith("/d"), burst, limit, retryFor, attempts }),
    );
    for (const [option, value] of rules) if (value) this.#needs.unshift([option, WITH_HANDLER_RULES]);
    if (handlers.some(({ backoff }) => backoff)) this.#needs.unshift(["backoff", WITH_JOBS]);
    if (handlers.some(({ onDead }) => onDead === "pass")) this.#needs.unshift(["onDead", WITH_JOBS]);
    this.#hasDefaultRetries = !retryFor && !attempts;
    this.#log = log;
  }

  /** Returns why the worker must not run the tasks of this reply, if there is a reason. */
  refusal({ revision = 1 }: Reply): Error | undefined {
    this.#current = revision;
    if (revision >= WITH_JOBS) return undefined;
    const [option, needed] = this.#needs.find(([, needed]) => needed > revision) ?? [];
    if (needed) {
      const release = RELEASES[needed] ?? "0.3.0";
      return new Error(
        `option ${option} needs a dispatcher of waljet ${release} or later: ${UPGRADE}, or remove the option`,
      );
    }
    if (revision < WITH_LIMITS && this.#hasDefaultRetries)
      this.#warnOnce("a failing event is a dead letter after 15 attempts, not after 3 days");
    return undefined;
  }

  /** Is told that a handler has thrown `RetryLater`. */
  noticeRetryLater(): void {
    if (this.#current < WITH_LIMITS) this.#warnOnce("RetryLater counts as an attempt, and its time is ignored");
  }

  #warnOnce(consequence: string): void {
    if (this.#warnings.has(consequence)) return;
    this.#warnings.add(consequence);
    this.#log.warn(`${consequence}, since the dispatcher or its tables are older than waljet 0.3.0: ${UPGRADE}`);
  }
}
