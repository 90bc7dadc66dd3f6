// @ts-check
// Finds events by id or aggregate, or the newest ones, and lists what has become of each.

import { addView, go } from './address.js';
import { ask } from './ask.js';
import { button, byId, fill, input, messageOf, table, tag, wrong } from './dom.js';
import { connectEvent, NO_EVENT, openEvent } from './event.js';
import { isTrouble, steps, timerStep } from './steps.js';
import { number, timed } from './values.js';

/** @import { ListedTimer, Listing, Searched, Summary } from './types.d.ts' */

const FIND = { title: 'Find events', what: 'Events are shown only with the token.', verb: 'Find' };
/** A search goes further back by itself for so many milliseconds, until it has found so many more events. */
const PATIENCE = 30_000;
const ENOUGH = 50;
/** Of the consumers and targets that have not finished an event, so many are named in its row. */
const NAMED = 3;

/**
 * @typedef {object} Search
 * @property {Record<string, string>} query
 * @property {Listing} found What all its requests have found together.
 * @property {boolean} isRunning
 */

/** @type {Search | undefined} */
let current;
/** Counts the searches, so that the late answer to an earlier one is dropped. */
let started = 0;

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
function follow(address) {
  const [search = '', type = '', tenant = ''] = ['search', 'type', 'tenant'].map((key) => address.get(key) ?? '');
  const isNewest = address.has('events') && !search;
  input('lookup-id').value = search;
  input('newest-type').value = type;
  input('newest-tenant').value = tenant;
  byId('newest').hidden = !isNewest;
  byId('newest-toggle').setAttribute('aria-expanded', String(isNewest));
  started += 1;
  current = undefined;
  fill('lookup-result');
  fill('lookup-note');
  if (search || isNewest) void start(search ? { search } : { type, tenant });
}

/**
 * @param {Record<string, string>} query
 * @returns {Promise<Listing | undefined>}
 */
const request = (query) => ask({ ...FIND, path: `events?${new URLSearchParams(query)}` });

/** @param {Record<string, string>} query */
async function start(query) {
  const own = started;
  fill('lookup-note', tag('progress', { 'aria-label': 'Searching' }));
  try {
    const found = await request(query);
    if (own !== started) return;
    if (!found) return fill('lookup-note');
    const search = { query, found, isRunning: true };
    current = search;
    const [only, ...others] = found.events;
    // A search has no range if it has found the id.
    if (only && !others.length && !found.searched) openEvent(only);
    await goBack(search, found.searched?.whole_outbox ? 0 : ENOUGH);
  } catch (error) {
    if (own === started) fill('lookup-note', wrong(messageOf(error)));
  }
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
    while (search === current && search.isRunning && found.searched?.before && found.events.length < enough) {
      show(search);
      const older = await request({ ...query, before: String(found.searched.before) });
      if (!older) break;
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
    found.warnings.push(messageOf(error));
  }
  search.isRunning = false;
  show(search);
}

/**
 * Reads the newest part of the list again. A repair also lets the events continue that have waited behind it.
 * @param {Search} search
 */
async function refresh(search) {
  const fresh = await request(search.query);
  if (!fresh) return;
  const { query, found } = search;
  const listed = new Set(found.events.map(keyOf));
  // Any number of events may be newer by now, and a list must have no hole.
  const changed = fresh.events.filter((event) => query.search || listed.has(keyOf(event)));
  const replaced = new Set(changed.map(keyOf));
  const others = found.events.filter((event) => !replaced.has(keyOf(event)));
  Object.assign(found, { events: merged(others, changed), timers: fresh.timers, relay: fresh.relay });
  show(search);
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

/** @param {Search} search */
function show(search) {
  if (search !== current) return;
  const { events, timers, searched, unread, warnings } = search.found;
  const rows = [...events.map((event) => eventRow(search, event)), ...timers.map(timerRow)];
  // An aggregate is read as a story, from its beginning.
  if (!search.query.search) rows.reverse();
  const none = nothingFound(search.query.search);
  const faults = [...unread.map((why) => `not every consumer and target could be read: ${why}`), ...warnings];
  fill(
    'lookup-result',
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
      : 'Enter an event id, an aggregate such as order/42 or 42, or a type pattern such as order.*';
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
  connectEvent(async () => current && refresh(current));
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
