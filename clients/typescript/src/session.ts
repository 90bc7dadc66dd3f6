/** The exchange with the dispatcher: requests with answers go out, and tasks come in. */

import { hostname } from "node:os";
import { createInbox, type NatsConnection } from "@nats-io/transport-node";
import type { PoolUsage } from "./database.js";
import { reason } from "./errors.js";
import type { Handler } from "./handlers.js";
import { DEFAULT_MAX_SILENCE } from "./limits.js";
import type { Log } from "./log.js";
import {
  type Answer,
  decodeReply,
  encoderOf,
  type Reply,
  refusalOf,
  type State,
  type Task,
  type Terms,
} from "./protocol.js";
import { type Result, revoke } from "./task.js";
import { atMost } from "./time-limit.js";

// Times are in milliseconds.
/** Half of what the protocol allows between two requests, since timers are late in a busy process. */
const REQUEST_INTERVAL = 1000;
/** A timer may fire this much before the clock has reached its time. */
const EARLY_TIMER = 10;
/** A task that has waited for so long goes back, so that another worker can run it. */
const QUEUE_LIMIT = 1000;
/** While more tasks wait than are answered, answers are collected for so long, and share a request. */
const COLLECTION_LIMIT = 20;
/** After so long without a reply, the subject may be out of date. */
const SILENCE_LIMIT = 5000;
const DECLARE_INTERVAL = 2000;
/**
 * The dispatcher asks for a declaration after a failover, when an idle connection is probably dead.
 * So the first try has only this time.
 */
const FIRST_PATIENCE = 3000;
/** How long a stopping worker waits for the dispatcher and for NATS, which may be down. */
const STOP_LIMIT = 1000;

export interface SessionOptions {
  nats: NatsConnection;
  inboxPrefix: string | undefined;
  subject: string;
  stream: string | undefined;
  concurrency: number;
  terms: Terms;
  handlers: Handler[];
  log: Log;
  /** Declares the consumer again, and returns its subject. */
  declare(patience: number | undefined): Promise<string>;
  poolUsage(): PoolUsage | undefined;
  run(handler: Handler, task: Task): Promise<Result>;
}

/** A task that has not started. */
interface Waiting {
  task: Task;
  handler: Handler;
  receivedAt: number;
}

export class Session {
  readonly #options: SessionOptions;
  readonly #inbox: string;
  readonly #encodeState: (state: State) => Buffer;
  readonly #running = new Map<Task, Promise<void>>();
  readonly #answers: Answer[] = [];
  #queue: Waiting[] = [];
  #subject: string;
  /** How many handlers have timed out and still run. */
  #hangingCount = 0;
  #isStopping = false;
  #isAskedToDeclare = false;
  #hasFailedToDeclare = false;
  #fail: (error: Error) => void = () => {};
  #requestedAt = performance.now();
  #repliedAt = performance.now();
  #nextDeclaration = 0;
  #pendingRequest: NodeJS.Immediate | undefined;
  #ticker: NodeJS.Timeout | undefined;
  #collection: NodeJS.Timeout | undefined;
  #onEmptyReply: (() => void) | undefined;

  constructor(options: SessionOptions) {
    this.#options = options;
    this.#subject = options.subject;
    this.#inbox = createInbox(options.inboxPrefix);
    this.#encodeState = encoderOf(`${hostname()}:${process.pid}`, options.handlers, options.terms);
  }

  get isStopping(): boolean {
    return this.#isStopping;
  }

  /** Whether handlers that have timed out take all places. */
  get isStuck(): boolean {
    return this.#hangingCount >= this.#options.concurrency;
  }

  /** How many tasks can run at once. */
  get #concurrency(): number {
    return this.#isStopping ? 0 : this.#options.concurrency - this.#hangingCount;
  }

  /**
   * Works until `stopped` resolves. It throws if NATS ends the connection or the subscription for good, or if the
   * dispatcher is too old.
   */
  async run(stopped: Promise<unknown>): Promise<void> {
    const { nats } = this.#options;
    const subscription = nats.subscribe(this.#inbox, {
      callback: (error, message) => {
        if (!error) this.#receive(message.data);
      },
    });
    this.#scheduleTick();
    this.#request();
    const failure = await new Promise<Error | undefined>((resolve) => {
      this.#fail = resolve;
      void stopped.then(() => resolve(undefined));
      void Promise.race([subscription.closed, nats.closed()]).then((cause) =>
        resolve(cause ? new Error(`could not receive events from NATS: ${reason(cause)}`, { cause }) : undefined),
      );
    });
    await this.#finish();
    clearTimeout(this.#ticker);
    if (failure) throw failure;
  }

  #receive(body: Uint8Array): void {
    // The server's "no responders" has no body.
    const reply = body.length > 0 ? this.#decode(body) : undefined;
    if (!reply?.tasks.length) this.#onEmptyReply?.();
    if (!reply) return;

    this.#repliedAt = performance.now();
    const refusal = refusalOf(reply);
    if (refusal) {
      this.#isStopping = true;
      this.#fail(refusal);
    }
    if (reply.error) this.#options.log.warnRarely("the dispatcher refuses this worker", reply.error);
    this.#isAskedToDeclare = Boolean(reply.declare);
    if (reply.declare) void this.#declareAgain();
    if (reply.recall) this.#returnTasks(() => true);
    if (reply.revoked) for (const task of this.#running.keys()) if (reply.revoked.includes(task.id)) revoke(task);
    for (const task of reply.tasks) {
      const handler = this.#options.handlers[task.handler];
      if (handler && this.#concurrency > 0) this.#queue.push({ task, handler, receivedAt: this.#repliedAt });
      else this.#answer({ task: task.id, outcome: "returned" });
    }
    this.#startTasks();
  }

  #decode(body: Uint8Array): Reply | undefined {
    try {
      return decodeReply(body);
    } catch (error) {
      this.#options.log.warnRarely("could not read a reply of the dispatcher", reason(error));
      return undefined;
    }
  }

  #startTasks(): void {
    while (this.#running.size < this.#concurrency) {
      const next = this.#queue.shift();
      if (!next) return;
      const finished = this.#options.run(next.handler, next.task).then(({ answer, unfinished }) => {
        this.#running.delete(next.task);
        if (unfinished) void this.#keepPlace(unfinished);
        this.#answer(answer);
        if (answer.pause) this.#pause(next.handler);
        this.#startTasks();
      });
      this.#running.set(next.task, finished);
    }
  }

  /** The other workers go on calling the provider until the dispatcher knows of the pause, so it is told at once. */
  #pause(paused: Handler): void {
    this.#returnTasks(
      ({ handler }) => handler === paused || (paused.name !== undefined && handler.name === paused.name),
    );
    this.#request();
  }

  /** JavaScript cannot stop a handler. Without this, each timeout would add one to the calls that run at once. */
  async #keepPlace(handler: Promise<unknown>): Promise<void> {
    this.#hangingCount++;
    await Promise.allSettled([handler]);
    this.#hangingCount--;
    this.#startTasks();
  }

  #answer(answer: Answer): void {
    this.#answers.push(answer);
    if (this.#answers.length < this.#queue.length) {
      this.#collection ??= setTimeout(() => this.#request(), COLLECTION_LIMIT);
    } else {
      // The answers of all commits that are read in this turn of the event loop share a request.
      this.#pendingRequest ??= setImmediate(() => this.#request());
    }
  }

  /** At whole seconds of the clock, so that the dispatcher wakes up once for all its idle workers. */
  #scheduleTick(): void {
    const delay = REQUEST_INTERVAL + EARLY_TIMER - ((Date.now() + EARLY_TIMER) % REQUEST_INTERVAL);
    this.#ticker = setTimeout(() => this.#tick(), delay);
  }

  #tick(): void {
    this.#scheduleTick();
    const now = performance.now();
    this.#returnTasks(({ receivedAt }) => receivedAt < now - QUEUE_LIMIT);
    this.#request();
    if (this.isStuck) {
      const detail = "all of its handlers have timed out and still run; pass event.signal to what they wait for";
      this.#options.log.warnRarely("can run no event", detail);
    }
    if (now - this.#repliedAt < SILENCE_LIMIT) return;
    if (this.#running.size === 0) this.#options.log.warnRarely(nobodyAnswers(this.#options.stream));
    void this.#declareAgain();
  }

  #returnTasks(goesBack: (waiting: Waiting) => boolean): void {
    const returned = this.#queue.filter(goesBack);
    this.#queue = this.#queue.filter((waiting) => !goesBack(waiting));
    for (const { task } of returned) this.#answer({ task: task.id, outcome: "returned" });
  }

  /** Sends all answers, in several requests if they exceed the server's `max_payload`. */
  #request(): void {
    clearImmediate(this.#pendingRequest);
    clearTimeout(this.#collection);
    this.#pendingRequest = this.#collection = undefined;
    const { nats, log } = this.#options;
    this.#noticeOwnSilence();
    do {
      let count = this.#answers.length;
      let body = this.#encode(count);
      while (count > 1 && body.length > (nats.info?.max_payload ?? Number.POSITIVE_INFINITY)) {
        count >>= 1;
        body = this.#encode(count);
      }
      this.#answers.splice(0, count);
      try {
        nats.publish(this.#subject, body, { reply: this.#inbox });
      } catch (error) {
        log.warnRarely("could not send a request to the dispatcher", reason(error));
      }
    } while (this.#answers.length > 0);
  }

  #noticeOwnSilence(): void {
    const { log, terms } = this.#options;
    const maxSilence = terms.maxSilence ?? DEFAULT_MAX_SILENCE;
    const now = performance.now();
    const silence = now - this.#requestedAt;
    this.#requestedAt = now;
    if (silence <= maxSilence) return;
    // The dispatcher could not answer requests that were not sent.
    this.#repliedAt = now;
    log.warn(
      `could send no request for ${Math.round(silence)} ms, because the event loop was blocked or the process was ` +
        `frozen. After ${maxSilence} ms, the dispatcher ends this worker's transactions: move long computations ` +
        "to a worker thread, or raise the option maxSilence",
    );
  }

  /** Returns a request with the first answers. The tasks of the others count as still running. */
  #encode(answers: number): Buffer {
    const unfinished = [...this.#running.keys(), ...this.#queue.map(({ task }) => task)];
    return this.#encodeState({
      concurrency: this.#concurrency,
      working: [...unfinished.map(({ id }) => id), ...this.#answers.slice(answers).map(({ task }) => task)],
      answers: this.#answers.slice(0, answers),
    });
  }

  async #declareAgain(): Promise<void> {
    if (performance.now() < this.#nextDeclaration || this.#isStopping) return;
    this.#nextDeclaration = Number.POSITIVE_INFINITY;
    try {
      const isFirstTry = this.#isAskedToDeclare && !this.#hasFailedToDeclare;
      this.#subject = await this.#options.declare(isFirstTry ? FIRST_PATIENCE : undefined);
      this.#hasFailedToDeclare = false;
      this.#isAskedToDeclare = false;
    } catch (error) {
      this.#hasFailedToDeclare = true;
      this.#options.log.warnRarely("could not declare the consumer again", reason(error));
      // Tasks that wait for a vanished server are revoked only after the declaration, which needs a connection.
      const pool = this.#isAskedToDeclare && this.#options.poolUsage();
      if (pool && pool.inUse >= pool.size) for (const task of this.#running.keys()) revoke(task);
    }
    this.#nextDeclaration = performance.now() + DECLARE_INTERVAL;
  }

  async #finish(): Promise<void> {
    this.#isStopping = true;
    this.#returnTasks(() => true);
    this.#request();
    await Promise.all(this.#running.values());
    // Tasks may still be on their way to us. They come before the reply to this request.
    const lastReply = Promise.withResolvers<void>();
    this.#onEmptyReply = lastReply.resolve;
    this.#request();
    await atMost(STOP_LIMIT, lastReply.promise);
    if (this.#answers.length > 0) this.#request();
    await atMost(STOP_LIMIT, this.#options.nats.flush());
  }
}

function nobodyAnswers(stream: string | undefined): string {
  if (!stream) {
    return "no dispatcher answers; `waljet status` shows why, and what to start";
  }
  return (
    `no dispatcher answers for stream "${stream}"; the stream has to exist, and to be in nats.stream or ` +
    "dispatch.streams of a running dispatcher; see `waljet status`"
  );
}
