// The consumers in the databases of consumers.databases.

import { at, duration, element, heading, number } from './values.js';

const COLUMNS = ['Owner', 'Lag', 'Waiting events', 'Dead letters'];
let shown;

/** Shows them, if the relay watches any database. */
export function consumers({ consumers: all, consumer_faults: faults = [] }) {
  at('consumers').hidden = !all;
  const key = JSON.stringify([all, faults]);
  if (!all || shown === key) return;
  shown = key;
  at('consumer-table').hidden = !all.length;
  at('consumer-columns').replaceChildren(...['Name', ...COLUMNS].map((name) => heading(name, 'col')));
  at('consumer-rows').replaceChildren(...all.map(row));
  const notes = faults.map(({ database, message }) => element('p', `Consumers of ${database}: ${message}`, 'wrong'));
  if (!all.length && !faults.length) notes.push(element('p', 'No consumer has started yet.'));
  if (all.some((consumer) => consumer.dead_letters)) {
    const note = element('p', 'To see the dead letters: ');
    note.append(element('code', 'waljet dead-letters list --consumer NAME'));
    notes.push(note);
  }
  at('consumer-notes').replaceChildren(...notes);
}

function row(consumer) {
  const name = heading(consumer.name, 'row');
  name.append(element('small', consumer.database));
  const cells = [
    element('td', consumer.owner ?? 'not running', !consumer.owner && 'wrong'),
    element('td', lag(consumer), consumer.gap && 'wrong'),
    element('td', number(consumer.waiting)),
    element('td', number(consumer.dead_letters), consumer.dead_letters && 'wrong'),
  ];
  // A narrow screen has no row of headings.
  cells.forEach((cell, index) => cell.setAttribute('data-label', COLUMNS[index]));
  const made = element('tr');
  made.append(name, ...cells);
  return made;
}

function lag({ gap, lag_messages: messages, lag_seconds: seconds }) {
  if (gap) return `events may be missing (${gap})`;
  if (!messages) return number(messages);
  return `${number(messages)} ${messages === 1 ? 'message' : 'messages'}, ${duration(seconds)}`;
}
