// @ts-check
// The consumers that keep their position in a database, their handlers, and the durable consumers of the stream.

import { actionButton } from './ask.js';
import { showLetters } from './dead-letters.js';
import { button, byId, fill, table, tag, wrong } from './dom.js';
import { duration, number } from './values.js';

/** @import { Consumer, DurableConsumer, Handler, Overview, Owner } from './types.d.ts' */

const ALL_TYPES = '*';
const PAUSE = {
  verb: 'Pause',
  what: 'Its events wait until it is resumed, also after a restart. Those that are running finish.',
  path: 'actions/pause',
};
const RESUME = {
  verb: 'Resume',
  what: 'Its pauses end, and its failed events are tried now. Dead letters stay.',
  path: 'actions/resume',
};

/** @param {Overview} overview */
export function consumers({ consumers: all, durable_consumers: durable, problems, actions }) {
  const troubled = new Set(problems.filter(({ part }) => part === 'consumer').map(({ name }) => name));
  const own = all.toSorted((a, b) => Number(troubled.has(b.name)) - Number(troubled.has(a.name)));
  byId('consumers').hidden = !own.length && !durable.length;
  const ownRows = own.map((consumer) => ownRow(consumer, actions));
  const typeRows = own.flatMap((consumer) =>
    (consumer.handlers ?? []).flatMap((handler) => handlerRows(consumer, handler, actions)),
  );
  fill('consumer-table', table(['Name', 'Stream', 'Workers', 'Lag', 'Waiting events', 'Dead letters', ''], ownRows));
  fill('handler-table', table(['Handler for', 'Limits', 'State', ''], typeRows));
  fill('durable-table', table(['Durable consumer', 'Lag', 'Stuck on'], durable.map(durableRow)));
}

/**
 * @param {Consumer} consumer
 * @param {boolean} actions
 */
function ownRow(consumer, actions) {
  const { name, database, stream, gap, waiting, dead_letters: dead, paused_types: paused } = consumer;
  const causes = [...new Set(consumer.causes.map(({ cause }) => cause))].join(', ');
  const buttons = [
    dead + consumer.failing + consumer.postponed > 0 &&
      button('Events…', `Show the failed events of ${name}`, () => showLetters({ part: 'consumer', name, database })),
    paused && (paused.length > 0 || consumer.failing > 0) && change(RESUME, consumer),
    paused && !paused.includes(ALL_TYPES) && change(PAUSE, consumer),
  ];
  const age = gap ? wrong(`events may be missing (${gap})`) : lag(consumer.lag_messages, consumer.lag_seconds);
  return [
    [name, tag('small', {}, database)],
    stream || '–',
    workers(consumer),
    [age, causes && tag('small', {}, causes)],
    number(waiting),
    dead ? wrong(number(dead)) : '0',
    actions && buttons,
  ];
}

/** @param {Consumer} consumer */
function workers({ owner, workers: count, types }) {
  // A service with the crate is its own dispatcher and worker.
  if (!types) return owner ? ['its service', tag('small', {}, owner)] : wrong('not running');
  if (count === null || count === undefined) return wrong('no dispatcher');
  return [count ? number(count) : wrong('none'), owner && tag('small', {}, `dispatcher ${owner}`)];
}

/**
 * Returns a row for each type of a handler, since each can be paused by itself.
 * @param {Consumer} consumer
 * @param {Handler} handler
 * @param {boolean} actions
 */
function handlerRows(consumer, { types, paused_types: paused, limits, state }, actions) {
  const shared = limits && types.length > 1 && `for ${number(types.length)} types together`;
  return types.map((type) => {
    const isPaused = paused.includes(type);
    // Only the button of the consumer ends a wider pause.
    const canResume = isPaused ? consumer.paused_types?.includes(type) : ['down', 'paused by handler'].includes(state);
    const shown = isPaused ? 'paused' : state;
    return [
      [type, tag('small', {}, consumer.name)],
      [limits ?? 'none', shared && tag('small', {}, shared), consumer.fair && tag('small', {}, 'tenants take turns')],
      ['paused', 'down'].includes(shown) ? wrong(shown) : shown,
      actions && [canResume && change(RESUME, consumer, type), !isPaused && change(PAUSE, consumer, type)],
    ];
  });
}

/**
 * @param {typeof PAUSE} action
 * @param {Pick<Owner, 'name' | 'database'>} consumer
 * @param {string} [type]
 * @param {() => unknown} [then]
 */
function change(action, { name, database }, type, then) {
  const label = `${action.verb} ${type ? `${type} of ` : ''}consumer ${name}`;
  return actionButton(label, { ...action, body: { consumer: name, database, type } }, then);
}

/**
 * @param {Owner} consumer
 * @param {string} pattern
 * @param {() => unknown} then
 */
export const resumeConsumer = (consumer, pattern, then) =>
  change(RESUME, consumer, pattern === ALL_TYPES ? undefined : pattern, then);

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
