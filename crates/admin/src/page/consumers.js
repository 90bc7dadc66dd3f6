// @ts-check
// The consumers that keep their position in a database, their handlers, and the durable consumers of the stream.

import { actionButton } from './ask.js';
import { showLetters } from './dead-letters.js';
import { button, byId, fill, input, table, tag, wrong } from './dom.js';
import { duration, number, set, timed } from './values.js';

/** @import { Consumer, Dispatched, DurableConsumer, Handler, Overview, Owner, Status, Unprocessed } from './types.d.ts' */

const ALL_TYPES = '*';
/** The most rows of each kind of consumer, and of types. A browser needs long to lay out a thousand. */
const SHOWN = 20;
const SHOWN_TYPES = 100;
const PAUSE = {
  verb: 'Pause',
  what: 'Its events wait until you resume it, even after a restart. Running handlers finish.',
  reason: 'optional',
  path: 'actions/pause',
};
const RESUME = {
  verb: 'Resume',
  what: 'Processing resumes, and failed events are retried immediately. Dead letters are not retried.',
  path: 'actions/resume',
};
/** The same request, where nothing is paused. */
const TRY_NOW = {
  ...RESUME,
  verb: 'Retry now',
  what: 'Failed events are retried immediately, without using up an attempt. Dead letters are not retried.',
};

/**
 * @param {Overview} overview
 * @param {Status | undefined} status
 */
export function consumers({ consumers: all, durable_consumers: durable, problems, actions }, status) {
  const search = input('consumer-search').value.trim().toLowerCase();
  const troubled = new Set(problems.filter(({ part }) => part.endsWith('consumer')).map(({ name }) => name));
  /** @type {<T extends { name: string }>(some: T[]) => T[]} */
  const chosen = (some) =>
    some
      .filter(({ name }) => name.toLowerCase().includes(search))
      .sort((a, b) => Number(troubled.has(b.name)) - Number(troubled.has(a.name)))
      .slice(0, SHOWN);
  const [own, others] = [chosen(all), chosen(durable)];
  const [count, shown] = [all.length + durable.length, own.length + others.length];
  byId('consumers').hidden = !count;
  byId('consumer-form').hidden = count <= SHOWN && !search;
  const ownRows = own.map((consumer) => ownRow(consumer, actions));
  const types = own.flatMap(typesOf);
  // The one consumer that somebody has asked for is shown whole.
  const shownTypes = own.length > 1 ? types.slice(0, SHOWN_TYPES) : types;
  const served = status?.dispatch?.consumers.filter(({ state }) => state === 'owner') ?? [];
  const typeRows = shownTypes.map((type) => typeRow(type, actions).toSpliced(-1, 0, ...results(type, served)));
  const which = search ? 'that match' : 'those with problems first';
  const notes = [
    shown < count && `${number(shown)} of ${number(count)} consumers, ${which}.`,
    typeRows.length < types.length && `${number(typeRows.length)} of their ${number(types.length)} types.`,
    typeRows.length && !served.length && 'The dispatcher’s status page shows handler counts and durations.',
  ];
  if (typeRows.length < types.length) byId('consumer-form').hidden = false;
  set(byId('consumer-note'), notes.filter(Boolean).join(' '));
  fill('consumer-table', table(['Name', 'Stream', 'Workers', 'Lag', 'Waiting events', 'Dead letters', ''], ownRows));
  const head = ['Handler for', 'Limits', 'Waiting events', 'State', 'Finished', 'Failures', 'Typical duration', ''];
  fill('handler-table', table(head, typeRows));
  fill('durable-table', table(['Durable consumer', 'Lag', 'Stuck on'], others.map(durableRow)));
}

/**
 * @param {Consumer} consumer
 * @param {boolean} actions
 */
function ownRow(consumer, actions) {
  const { name, database, stream, gap, waiting, unprocessed, dead_letters: dead, paused_types: paused } = consumer;
  const causes = [...new Set(consumer.causes.map(({ cause }) => cause))]
    .filter((cause) => cause !== 'paused')
    .join(', ');
  const buttons = [
    dead + consumer.failing + consumer.postponed > 0 &&
      button('Events…', `Show the failed events of ${name}`, () => showLetters({ part: 'consumer', name, database })),
    paused && (paused.length > 0 || consumer.failing > 0) && change(paused.length ? RESUME : TRY_NOW, consumer),
    paused && !paused.includes(ALL_TYPES) && change(PAUSE, consumer),
  ];
  const age = gap ? wrong(`events may be missing (${gap})`) : lag(consumer.lag_messages, consumer.lag_seconds);
  return [
    [name, tag('small', {}, database)],
    stream || '–',
    workers(consumer),
    [age, causes && tag('small', {}, causes), ...(paused ?? []).map((pattern) => pause(consumer, pattern))],
    unprocessed ? counted(unprocessed, unprocessed.events) : [number(waiting), tag('small', {}, 'in its database')],
    dead ? wrong(number(dead)) : '0',
    actions && buttons,
  ];
}

/**
 * @param {Consumer} consumer
 * @param {string} pattern
 */
function pause({ pause_notes: notes }, pattern) {
  const what = pattern === ALL_TYPES ? 'paused' : `${pattern} is paused`;
  return tag('div', { 'data-key': pattern }, wrong(what), notes?.[pattern] && tag('small', {}, `by ${notes[pattern]}`));
}

/** @param {Consumer} consumer */
function workers({ owner, workers: count, types }) {
  // A service with the crate is its own dispatcher and worker.
  if (!types) return owner ? ['its service', tag('small', {}, owner)] : wrong('not running');
  if (count === null || count === undefined) return wrong('no dispatcher');
  return [count ? number(count) : wrong('none'), owner && tag('small', {}, `dispatcher ${owner}`)];
}

/**
 * @param {Unprocessed} unprocessed
 * @param {number | undefined} events
 */
const counted = ({ is_complete: isComplete }, events) => (isComplete ? '' : 'at least ') + number(events);

/** @typedef {{ consumer: Consumer, type: string, handler?: Handler }} HandledType */

/**
 * Returns each type of each handler, since each can be paused by itself. Then come those that no running worker has.
 * @param {Consumer} consumer
 * @returns {HandledType[]}
 */
function typesOf(consumer) {
  const served = (consumer.handlers ?? []).flatMap((handler) =>
    handler.types.map((type) => ({ consumer, type, handler })),
  );
  const known = new Set(served.map(({ type }) => type));
  return [...served, ...(consumer.types ?? []).filter((type) => !known.has(type)).map((type) => ({ consumer, type }))];
}

/**
 * @param {HandledType} handled
 * @param {boolean} actions
 */
function typeRow({ consumer, type, handler }, actions) {
  const { unprocessed } = consumer;
  const name = [type, tag('small', {}, consumer.name)];
  const waiting = unprocessed ? counted(unprocessed, unprocessed.by_type[type]) : '–';
  if (!handler) return [name, '–', waiting, consumer.workers ? 'no dedicated handler' : wrong('no worker'), ''];
  const { types, paused_types: paused, limits, state, paused_until: until } = handler;
  const shared = limits && types.length > 1 && `for ${number(types.length)} types together`;
  const isPaused = paused.includes(type);
  // Only the button of the consumer ends a wider pause.
  const canResume = isPaused ? consumer.paused_types?.includes(type) : state === 'paused by handler';
  const shown = isPaused ? 'paused' : state;
  const end = shown === 'paused by handler' && until && tag('small', {}, `until ${timed(until)}`);
  const note = consumer.pause_notes?.[type];
  return [
    name,
    [limits ?? 'none', shared && tag('small', {}, shared), consumer.fair && tag('small', {}, 'fair across tenants')],
    waiting,
    [
      ['paused', 'down', 'retrying'].includes(shown) ? wrong(shown) : shown,
      end,
      note && tag('small', {}, `by ${note}`),
    ],
    actions && [
      canResume && change(RESUME, consumer, type),
      shown === 'down' && change(TRY_NOW, consumer, type),
      !isPaused && change(PAUSE, consumer, type),
    ],
  ];
}

/**
 * Returns what a handler has done since this process began to serve its consumer. No other process knows that.
 * @param {HandledType} handled
 * @param {Dispatched[]} served
 */
function results({ consumer, type, handler }, served) {
  const own = served.find(({ name, database }) => name === consumer.name && database === consumer.database);
  if (!own || !handler) return ['–', '–', '–'];
  const { finished = 0, failed = 0, microseconds: time } = own.results[type] ?? {};
  const shared = handler.types.length > 1 && tag('small', {}, `for ${number(handler.types.length)} types together`);
  const typical = time && (time < 1e6 ? `${Number((time / 1000).toPrecision(2))}ms` : duration(time / 1e6));
  return [[number(finished), shared], number(failed), typical || '–'];
}

/**
 * @param {typeof RESUME} action
 * @param {Pick<Owner, 'name' | 'database'>} consumer
 * @param {string} [type]
 */
function change(action, { name, database }, type) {
  const label = `${action.verb}${action === TRY_NOW ? ':' : ''} ${type ? `${type} of ` : ''}consumer ${name}`;
  return actionButton(label, { ...action, body: { consumer: name, database, type } });
}

/**
 * @param {Owner} consumer
 * @param {string} pattern
 * @param {boolean} isPaused If not, its handler is only failing.
 */
export const resumeConsumer = (consumer, pattern, isPaused = true) =>
  change(isPaused ? RESUME : TRY_NOW, consumer, pattern === ALL_TYPES ? undefined : pattern);

/** @param {DurableConsumer} consumer */
function durableRow({ name, subjects, waiting, lag_seconds: age, stuck_on: stuck }) {
  const times = stuck?.deliveries ? `, delivered ${number(stuck.deliveries)} times` : '';
  return [
    [name, tag('small', {}, subjects.join(' '))],
    lag(waiting, age),
    stuck ? wrong(`sequence ${stuck.sequence}${times}`) : '–',
  ];
}

/**
 * @param {number | null} messages
 * @param {number | null} seconds
 */
function lag(messages, seconds) {
  // The oldest event may wait in the database.
  if (!messages) return seconds ? duration(seconds) : number(messages);
  return `${number(messages)} ${messages === 1 ? 'message' : 'messages'}, ${duration(seconds)}`;
}
