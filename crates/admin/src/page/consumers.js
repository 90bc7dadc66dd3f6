// @ts-check
// The consumers that keep their position in a database, and the durable consumers of the stream.

import { byId, fill, table, tag, wrong } from './dom.js';
import { duration, number } from './values.js';

/** @import { Consumer, DurableConsumer, Overview } from './types.d.ts' */

/** @param {Overview} overview */
export function consumers({ consumers: own, durable_consumers: durable }) {
  byId('consumers').hidden = !own.length && !durable.length;
  fill('consumer-table', table(['Name', 'Owner', 'Lag', 'Waiting events', 'Dead letters'], own.map(ownRow)));
  fill('durable-table', table(['Durable consumer', 'Lag', 'Stuck on'], durable.map(durableRow)));
}

/** @param {Consumer} consumer */
function ownRow({ name, database, owner, gap, waiting, dead_letters: dead, lag_messages: messages, lag_seconds: age }) {
  return [
    [name, tag('small', {}, database)],
    owner ?? wrong('not running'),
    gap ? wrong(`events may be missing (${gap})`) : lag(messages, age),
    number(waiting),
    dead ? wrong(number(dead)) : '0',
  ];
}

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
  if (!messages) return number(messages);
  return `${number(messages)} ${messages === 1 ? 'message' : 'messages'}, ${duration(seconds)}`;
}
