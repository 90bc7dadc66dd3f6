// Open dead letters: how many there are of each error code, and for those who have the token which ones, and what to do about them.

import { ask } from './ask.js';
import { at, element, heading, number, set, timed } from './values.js';

let shown;
let listed = false;
let known = 0;

/** Shows what the status says of them. */
export function deadLetters({ dead = 0, parked = 0, reasons = {}, fault } = {}, actions) {
  const waiting = (events) => {
    if (!events) return '';
    return `, and ${number(events)} later ${events === 1 ? 'event waits' : 'events wait'}`;
  };
  set(at('letters-count'), dead || parked ? number(dead) : 'none');
  listed &&= dead > 0;
  at('open-letters').hidden = !actions || !dead || listed;
  if (listed && dead !== known) list();
  known = dead;
  const key = JSON.stringify([reasons, fault?.message, listed]);
  if (listed || shown === key) return;
  shown = key;
  const lines = Object.entries(reasons).map(([reason, of]) => {
    const line = element('p', `${number(of.dead)} `);
    line.append(element('code', reason), waiting(of.parked));
    return line;
  });
  if (fault) lines.push(element('p', `They cannot be read: ${fault.message}`, 'wrong'));
  at('letters').replaceChildren(...lines);
}

/** Lists them. */
export async function list() {
  const found = await ask({
    title: 'Show open dead letters',
    what: 'The list has ids and types of events, so it needs the token.',
    verb: 'Show',
    path: 'dead-letters',
  });
  if (!found) return;
  listed = true;
  at('open-letters').hidden = true;
  const [table, top, body, head] = ['table', 'thead', 'tbody', 'tr'].map((name) => element(name));
  table.className = 'letters';
  head.append(...['Number', 'Event', 'Why', 'Since', 'What to do'].map((name) => heading(name, 'col')));
  top.append(head);
  body.append(...found.letters.map(row));
  table.append(top, body);
  const more = found.more ? [element('p', `${number(found.more)} more: waljet dead-letters list`)] : [];
  at('letters').replaceChildren(table, ...more);
}

function row(letter) {
  const made = element('tr');
  const [event, why, since, buttons] = ['td', 'td', 'td', 'td'].map((name) => element(name));
  const key = `${letter.aggregate_type ?? '–'}/${letter.aggregate_id ?? '–'}`;
  event.append(element('b', key), ' ', letter.event_type ?? '', element('br'), element('code', `id ${letter.id ?? '–'}`));
  why.append(element('code', letter.reason), ' ', letter.error);
  since.append(timed(letter.set_aside_at));
  if (letter.state === 'retry') buttons.append('is being retried');
  else buttons.append(...['retry', 'discard'].map((action) => decide(action, letter)));
  made.append(heading(String(letter.letter), 'row'), event, why, since, buttons);
  return made;
}

const DECISIONS = {
  retry: {
    verb: 'Retry',
    what: 'The relay publishes it, and the later events that wait for it. If the cause is not fixed, it becomes a dead letter again.',
    reason: 'optional',
  },
  discard: {
    verb: 'Discard',
    what: 'The event will never be published. The later events that wait for it are.',
    reason: 'required',
  },
};

/** Makes the button that decides about a dead letter. */
function decide(action, { letter }) {
  const { verb, what, reason } = DECISIONS[action];
  const button = element('button', `${verb}…`);
  button.type = 'button';
  button.setAttribute('aria-label', `${verb} dead letter ${letter}`);
  button.addEventListener('click', async () => {
    const request = { path: `actions/${action}`, body: { letters: [letter] } };
    if (await ask({ title: `${verb} dead letter ${letter}?`, verb, what, reason, ...request })) await list();
  });
  return button;
}
