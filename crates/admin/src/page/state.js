// @ts-check
// The one current state of the page: the last answer to each request whose view is open.
//
// No view keeps an answer of its own. Whenever one arrives, all views are drawn from this state, and after an action
// all of it is read again.

import { afterAction, read } from './ask.js';

/** @import { Overview, Prompt, Status } from './types.d.ts' */

/** @typedef {(path: string) => Promise<any>} Get Returns nothing if there is no token. */

/** The shortest and the longest pause between two reads, in milliseconds. */
const OPEN_PAUSES = { least: 1000, most: 5000 };
const SEARCH_PAUSES = { least: 3000, most: 15_000 };
/** A large answer is read less often. */
const CHARACTERS_A_MILLISECOND = 200;
/** A search queries the servers each time, so it rests this many times as long as it took. */
const REST = 5;
/** An action only records a decision. The pauses start at this, and double, until its effect has had time to show. */
const AFTER_ACTION = 500;
/** Nobody looks at a page in the background, so its pauses are so many times longer. */
const IN_BACKGROUND = 10;
const OPEN_TIMEOUT = 8000;
export const NOT_FOUND = 404;
/** Repeating a request does not change these HTTP statuses. */
const FINAL = [400, NOT_FOUND];

/** @type {(() => unknown)[]} */
const views = [];
/** @type {Set<Source<any>>} */
const sources = new Set();
let actedAt = -Infinity;

/**
 * Adds a view, which draws itself from the state.
 * @param {() => unknown} view
 */
export const onChange = (view) => views.push(view);

export function draw() {
  for (const view of views) view();
}

/** Reads everything now. */
export function refresh() {
  for (const source of sources) if (!source.isStarting) void source.read();
}

afterAction(() => {
  actedAt = performance.now();
  refresh();
});

/**
 * A part of the state. Each is read by itself, so that a server that hangs holds up only the views that need it.
 * @template T
 */
export class Source {
  /** @type {T | undefined} The last answer. It stays while later reads fail. */
  answer;
  /** @type {Error | undefined} Why the last read has failed. Its cause is the HTTP status. */
  error;
  /** Whether the first read is under way. It may wait for the token, which somebody fetches from another tab. */
  isStarting = false;
  /** @type {((get: Get, last: T | undefined) => Promise<T | undefined>) | undefined} */
  #load;
  #prompt;
  /** Counts the reads, so that the late answer to an earlier one is dropped. */
  #reads = 0;
  #timer = 0;

  /** @param {Prompt} [prompt] How to ask for the token, if the route needs it. */
  constructor(prompt) {
    this.#prompt = prompt;
    sources.add(this);
  }

  /**
   * Follows another request, or none. Returns whether its first answer or error is shown.
   * @param {string | false | ((get: Get, last: T | undefined) => Promise<T | undefined>)} request
   */
  async follow(request, keepsAnswer = false) {
    this.#load = typeof request === 'string' ? (get) => get(request) : request || undefined;
    if (!keepsAnswer) this.answer = this.error = undefined;
    const isShown = this.read(true);
    draw();
    return isShown;
  }

  /** @param {boolean} mayAsk Only what a person has just asked for may open the dialog for the token. */
  async read(mayAsk = false) {
    const [own, began, prompt] = [++this.#reads, performance.now(), this.#prompt];
    clearTimeout(this.#timer);
    this.isStarting = mayAsk && Boolean(this.#load);
    if (!this.#load) return false;
    let size = 0;
    /** @type {Get} */
    const get = async (path) => {
      if (prompt) return read(path, mayAsk ? prompt : undefined);
      const response = await fetch(path, { signal: AbortSignal.timeout(OPEN_TIMEOUT) });
      const text = await response.text();
      size = text.length;
      if (!response.ok) throw new Error(text);
      return JSON.parse(text);
    };
    const [outcome] = await Promise.allSettled([this.#load(get, this.answer)]);
    if (own !== this.#reads) return false;
    this.isStarting = false;
    if (outcome.status === 'rejected') this.error = outcome.reason;
    else if (outcome.value) [this.answer, this.error] = [outcome.value, undefined];
    if (FINAL.includes(Number(this.error?.cause))) this.answer = undefined;
    else this.#readLater(prompt ? REST * (performance.now() - began) : size / CHARACTERS_A_MILLISECOND);
    draw();
    return Boolean(this.answer ?? this.error);
  }

  /** @param {number} wanted The pause that the cost of the last read calls for. */
  #readLater(wanted) {
    const { least, most } = this.#prompt ? SEARCH_PAUSES : OPEN_PAUSES;
    // A read that has waited for a server in vain took long, but its answer is needed soon.
    const isIncomplete = this.error || /** @type {{ unread?: string[] } | undefined} */ (this.answer)?.unread?.length;
    const usual = isIncomplete ? least : Math.min(most, Math.max(least, wanted));
    const pause = Math.min(usual, Math.max(AFTER_ACTION, performance.now() - actedAt));
    this.#timer = setTimeout(() => this.read(), document.hidden ? IN_BACKGROUND * pause : pause);
  }
}

/** @type {Source<Status>} This process. */
export const status = new Source();
/** @type {Source<Overview>} All parts, as the servers know them. */
export const overview = new Source();
