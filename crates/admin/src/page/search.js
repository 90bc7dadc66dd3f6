// @ts-check
// Finds events by id or aggregate, or the newest ones, and lists what has become of each.

import { addView, amend, go } from './address.js';
import { read } from './ask.js';
import { button, byId, failure, fill, input, table, tag, wrong } from './dom.js';
import { NO_EVENT, openEvent } from './event.js';
import { draw, onChange, Source } from './state.js';
import { isTrouble, steps, timerStep } from './steps.js';
import { number, timed } from './values.js';

/** @import { Get } from './state.js' */
/** @import { ListedTimer, Listing, Searched, Summary } from './types.d.ts' */

const FIND = { title: 'Find events', what: 'Events are shown only with the token.', verb: 'Find' };
/** A search goes further back by itself for so many milliseconds, until it has found so many more events. */
const PATIENCE = 30_000;
const ENOUGH = 50;
/** Of the consumers and targets that have not finished an event, so many are named in its row. */
const NAMED = 3;
/** The most requests with which one update reads the older parts of a list again. */
const OLDER_PARTS = 5;
/** Nothing more happens to an event in these states. */
const SETTLED = ['stored', 'done', 'discarded', 'unwanted'];
/** A text that may be a type as well as an id. */
const TYPE = /^\p{L}[\p{L}\p{N}_:-]*(\.[\p{L}\p{N}_:-]+)*$/u;

/**
 * @typedef {object} Search
 * @property {Record<string, string>} query
 * @property {Listing} found What all its requests have found together.
 * @property {boolean} isRunning Whether it is going further back.
 */

/** @type {Source<Search>} */
const results = new Source(FIND);

/** The keys of the address, without a search. */
const NO_SEARCH = { search: null, events: null, type: null, tenant: null };

/** @param {string} text An event id, an aggregate, or a pattern of types. */
function find(text) {
  const isPattern = text.includes('*') && !text.includes('/');
  go({ ...NO_SEARCH, ...NO_EVENT, ...(isPattern ? { events: 'newest', type: text } : { search: text }) });
}

function findNewest() {
  const [type, tenant] = [input('newest-type').value.trim(), input('newest-tenant').value.trim()];
  go({ ...NO_SEARCH, ...NO_EVENT, events: 'newest', type, tenant });
}

/** @param {URLSearchParams} address */
async function follow(address) {
  const [search = '', type = '', tenant = ''] = ['search', 'type', 'tenant'].map((key) => address.get(key) ?? '');
  const isNewest = address.has('events') && !search;
  input('lookup-id').value = search;
  input('newest-type').value = type;
  input('newest-tenant').value = tenant;
  byId('newest').hidden = !isNewest;
  byId('newest-toggle').setAttribute('aria-expanded', String(isNewest));
  /** @type {Record<string, string>} */
  const query = search ? { search } : { type, tenant };
  const isShown = await results.follow(
    (Boolean(search) || isNewest) && ((get, last) => (last ? update(get, last) : start(get, query))),
  );
  if (!isShown || !results.answer) return;
  const { found } = results.answer;
  if (!results.answer.query.search && search) return amend({ ...NO_SEARCH, events: 'newest', type: search });
  const [only, ...others] = found.events;
  // A search has no range if it has found the id.
  if (only && !others.length && !found.searched) openEvent(only);
  await goBack(results.answer, found.searched?.whole_outbox ? 0 : ENOUGH);
}

/** @param {Record<string, string>} query */
const pathOf = (query) => `events?${new URLSearchParams(query)}`;

/**
 * @param {Get} get
 * @param {Record<string, string>} query
 * @returns {Promise<Search | undefined>}
 */
async function start(get, query) {
  /** @type {Listing | undefined} */
  const found = await get(pathOf(query));
  if (!found) return undefined;
  if (query.search && TYPE.test(query.search) && !found.events.length && !found.timers.length) {
    const ofType = { type: query.search };
    /** @type {Listing | undefined} */
    const typed = await get(pathOf(ofType));
    // Further back, the text is looked for as a type only if it cannot be an id or an aggregate.
    const isNoId = found.searched?.whole_outbox || !found.searched?.before;
    if (typed?.events.length || (isNoId && typed?.searched?.before))
      return { query: ofType, found: typed, isRunning: false };
  }
  return { query, found, isRunning: false };
}

/**
 * Continues a search until it has so many events, or somebody stops it.
 * @param {Search} search
 * @param {number} enough
 */
async function goBack(search, enough) {
  const { query, found } = search;
  const began = performance.now();
  search.isRunning = true;
  try {
    while (search === results.answer && search.isRunning && found.searched?.before && found.events.length < enough) {
      draw();
      /** @type {Listing | undefined} */
      const older = await read(pathOf({ ...query, before: String(found.searched.before) }), FIND);
      if (!older) break;
      if (search === results.answer) results.error = undefined;
      // The first answer had all that the outbox knows.
      found.searched = older.searched && { ...older.searched, whole_outbox: found.searched.whole_outbox };
      const known = new Set(found.events.map(keyOf));
      found.events = merged(
        older.events.filter((event) => !known.has(keyOf(event))),
        found.events,
      );
      if (performance.now() - began > PATIENCE) break;
    }
  } catch (error) {
    if (search === results.answer) results.error = /** @type {Error} */ (error);
  }
  search.isRunning = false;
  draw();
}

/**
 * Reads what has become of the listed events. Only an aggregate gains new ones: of the newest events, any number may
 * be newer by now, and a list must have no hole.
 * @param {Get} get
 * @param {Search} search
 */
async function update(get, search) {
  const { query, found } = search;
  const isOpen = (/** @type {Summary} */ event) => steps(event, null).some(({ state }) => !SETTLED.includes(state));
  let left = found.events.filter((event) => event.sequence && (isOpen(event) || found.unread.length));
  /** @type {Listing[]} */
  const parts = [];
  /** @param {Record<string, string>} range */
  const readPart = async (range) => {
    /** @type {Listing | undefined} */
    const part = await get(pathOf({ ...query, ...range }));
    const covered = new Set(part?.events.map(keyOf));
    left = part ? left.filter((event) => !covered.has(keyOf(event))) : [];
    if (part) parts.push(part);
  };
  if (query.search) await readPart({});
  for (let count = 0; count < OLDER_PARTS && left.length; count += 1) {
    await readPart({ before: String((left.pop()?.sequence ?? 0) + 1) });
  }
  const [first] = parts;
  if (!first) return undefined;
  const listed = new Set(found.events.map(keyOf));
  const fresh = new Map(parts.flatMap(({ events }) => events).map((event) => [keyOf(event), event]));
  const changed = [...fresh.values()].filter((event) => query.search || listed.has(keyOf(event)));
  // An event keeps its place, unless it has reached the stream meanwhile.
  const kept = found.events.flatMap((event) => {
    const now = fresh.get(keyOf(event)) ?? event;
    return now.sequence === event.sequence ? [now] : [];
  });
  const events = merged(
    changed.filter((event) => !kept.includes(event)),
    kept,
  );
  const { timers, relay, unread, warnings } = first;
  Object.assign(found, { events, timers, relay, unread, warnings });
  return search;
}

/**
 * `dead_letter.redact` can hide the ids.
 * @param {Summary} event
 */
const keyOf = ({ id, sequence }) => (id === '[hidden]' ? sequence : id);

/**
 * Puts events of the stream between others, which keep their order.
 * @param {Summary[]} added
 * @param {Summary[]} others
 */
function merged(added, others) {
  const all = [...others];
  for (const event of added) {
    const place = all.findIndex(
      ({ sequence, state }) => (sequence ?? (state === 'missing' ? 0 : Infinity)) > (event.sequence ?? 0),
    );
    all.splice(place < 0 ? all.length : place, 0, event);
  }
  return all;
}

function show() {
  const search = results.answer;
  if (!search) {
    fill('lookup-result', failure(results));
    return fill('lookup-note', results.isStarting && tag('progress', { 'aria-label': 'Searching' }));
  }
  const { events, timers, searched, unread, warnings } = search.found;
  const rows = [...events.map((event) => eventRow(search, event)), ...timers.map(timerRow)];
  // An aggregate is read as a story, from its beginning.
  if (!search.query.search) rows.reverse();
  const none = nothingFound(search.query.search);
  const faults = [...unread.map((why) => `not every consumer and target could be read: ${why}`), ...warnings];
  fill(
    'lookup-result',
    failure(results),
    table(['Event', 'When', 'Outcome', ''], rows) || (!search.isRunning && tag('p', {}, none)),
    ...faults.map((fault) => tag('p', {}, wrong(fault))),
  );
  fill('lookup-note', ...(searched ? howFar(search, searched) : []));
}

/** @param {string | undefined} text What the user has searched for. */
function nothingFound(text) {
  if (!text) return 'No event was found. Specify a type such as order.created, or a pattern such as order.*';
  const id = text.slice(text.indexOf('/') + 1);
  const advice =
    id && id !== text
      ? `For aggregates of all types, search only for its id: ${id}`
      : 'Enter an event id, an aggregate such as order/42 or 42, or a type such as order.created or order.*';
  return `No event and no timer was found. ${advice}`;
}

/**
 * @param {Search} search
 * @param {Summary} event
 */
function eventRow(search, event) {
  const all = steps(event, search.found.relay).filter((step) => step.state !== 'stored');
  const unfinished = all.filter((step) => step.state !== 'done');
  const done = all.filter((step) => step.state === 'done').map((step) => step.name);
  const lines = unfinished
    .slice(0, NAMED)
    .map((step) =>
      tag(
        'div',
        {},
        isTrouble(step) ? wrong(`${step.title}: ${step.state}`) : `${step.title}: ${step.state}`,
        tag('small', {}, step.what),
      ),
    );
  const more = unfinished.length > NAMED && tag('div', {}, `and ${number(unfinished.length - NAMED)} more`);
  const finished = done.length > NAMED ? `${number(done.length)} consumers and targets` : done.join(', ');
  return [
    title(event),
    event.at ? timed(event.at) : '–',
    [...lines, more, finished && tag('div', {}, `done: ${finished}`)],
    button('Open', `Open event ${keyOf(event)}`, () => openEvent(event)),
  ];
}

/** @param {ListedTimer} timer */
function timerRow(timer) {
  const step = timerStep(timer);
  const state = `timer: ${step.state}`;
  const lines = tag('div', {}, isTrouble(step) ? wrong(state) : state, tag('small', {}, step.what));
  return [title(timer), timer.due_at ? timed(timer.due_at) : '–', lines, ''];
}

/** @param {Summary | ListedTimer} event */
function title({ id, type, aggregate, tenant_id: tenant }) {
  const owner = [aggregate, tenant && `tenant ${tenant}`].filter(Boolean).join(', ');
  return [tag('b', {}, type ?? '–'), owner && ` ${owner}`, tag('small', {}, `id ${id}`)];
}

/**
 * @param {Search} search
 * @param {Searched} searched
 */
function howFar(search, { back_to: backTo, messages, of, before, whole_outbox: wholeOutbox }) {
  const since = backTo ? `, back to ${timed(backTo)}` : '';
  if (!before) return [tag('span', {}, `Searched the whole stream${since}.`)];
  const outbox = wholeOutbox ? 'the whole outbox, which is as old as the stream, and ' : '';
  const part = `the newest ${number(messages)} of the stream’s ${number(of)} messages`;
  const text = tag('span', {}, `Searched ${outbox}${part}${since}.`);
  if (!search.isRunning) {
    const further = () => goBack(search, search.found.events.length + ENOUGH);
    return [text, button('Search further back', 'Search further back', further)];
  }
  const stop = () => {
    search.isRunning = false;
  };
  const progress = tag('progress', { value: String(messages), max: String(of), 'aria-label': 'Searching' });
  return [progress, text, button('Stop', 'Stop the search', stop)];
}

/** Lets the forms and the address start searches. */
export function connectSearch() {
  addView(Object.keys(NO_SEARCH), follow);
  onChange(show);
  byId('lookup').addEventListener('submit', (submitted) => {
    submitted.preventDefault();
    find(input('lookup-id').value.trim());
  });
  byId('newest').addEventListener('submit', (submitted) => {
    submitted.preventDefault();
    findNewest();
  });
  byId('newest-toggle').addEventListener('click', () => {
    if (byId('newest').hidden) findNewest();
    else go(NO_SEARCH);
  });
}
