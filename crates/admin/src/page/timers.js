// @ts-check
// The timers that wait, the next one first.

import { addView, go } from './address.js';
import { byId, failure, fill, input, table, tag, wrong } from './dom.js';
import { onChange, Source } from './state.js';
import { isTrouble, timerStep } from './steps.js';
import { number, timed } from './values.js';

/** @import { TimerListing, WaitingTimer } from './types.d.ts' */

const LIST = { title: 'List the timers', what: 'Timers are shown only with the token.', verb: 'List' };
/** Each is a parameter of the route. With the prefix `timer-`, it is a field of the form and a key of the address. */
const FILTERS = ['type', 'aggregate', 'tenant'];

/** @type {Source<TimerListing>} */
const listing = new Source(LIST);
let query = new URLSearchParams();

/** @param {URLSearchParams} address */
function follow(address) {
  const isOpen = address.has('timers');
  byId('timers').hidden = !isOpen;
  byId('timers-toggle').setAttribute('aria-expanded', String(isOpen));
  query = new URLSearchParams();
  for (const name of FILTERS) {
    input(`timer-${name}`).value = address.get(`timer-${name}`) ?? '';
    if (address.get(`timer-${name}`)) query.set(name, input(`timer-${name}`).value);
  }
  return listing.follow(isOpen && `timers?${query}`);
}

function show() {
  if (!listing.answer) return fill('timer-table', failure(listing));
  const { timers, total } = listing.answer;
  const how = 'Enter an aggregate such as order/42 or 42, and a type such as order.overdue or order.*';
  const none = query.size ? `No pending timer matches. ${how}` : 'There are no pending timers.';
  const more = total > timers.length && `These are the next ${number(timers.length)} of ${number(total)} timers.`;
  const rows = table(['Timer', 'Due', 'Repeats', 'State'], timers.map(row));
  fill('timer-table', failure(listing), rows || tag('p', {}, none), more && tag('p', {}, more));
}

/** @param {WaitingTimer} timer */
function row(timer) {
  const { id, type, aggregate_id: aggregate, tenant_id: tenant, key, due_at: dueAt, every, zone, refusal } = timer;
  const owner = [aggregate, key && `key ${key}`, tenant && `tenant ${tenant}`].filter(Boolean).join(', ');
  const step = timerStep(timer);
  return [
    [tag('b', {}, type), ` ${owner}`, tag('small', {}, `id ${id}`)],
    dueAt ? timed(dueAt) : 'in the far future',
    every ? [`every ${every}`, tag('small', {}, zone)] : 'no',
    isTrouble(step) ? [wrong(step.state), tag('small', {}, step.hint ?? refusal)] : 'waiting',
  ];
}

/** Lets the button, the form and the address open the list. */
export function connectTimers() {
  addView(['timers', ...FILTERS.map((name) => `timer-${name}`)], follow);
  onChange(show);
  /** @param {boolean} isOpen */
  const change = (isOpen) => {
    const typed = FILTERS.map((name) => [`timer-${name}`, isOpen ? input(`timer-${name}`).value.trim() : null]);
    go({ timers: isOpen ? 'next' : null, ...Object.fromEntries(typed) });
  };
  byId('timers-toggle').addEventListener('click', () => change(Boolean(byId('timers').hidden)));
  byId('timer-form').addEventListener('submit', (submitted) => {
    submitted.preventDefault();
    change(true);
  });
}
