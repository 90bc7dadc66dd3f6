// @ts-check
// The failed events of the relay, a consumer or a target, for those who have the token: read, retry and discard.

import { addView, go } from './address.js';
import { actionButton, ask } from './ask.js';
import { button, byId, fill, messageOf, table, tag, wrong } from './dom.js';
import { command, number, set, timed } from './values.js';

/** @import { Letter, LetterDetails, Owner } from './types.d.ts' */

const READ = { what: 'Events and their errors are shown only with the token.', verb: 'Show' };
const DECISIONS = {
  retry: {
    verb: 'Retry',
    what: 'The event is retried, followed by the events that it blocks. If the cause is not fixed, it fails again.',
    reason: 'optional',
  },
  discard: {
    verb: 'Discard',
    what: 'The event is never retried. The later events that it blocks can proceed.',
    reason: 'required',
  },
};

/** @type {Owner['part'][]} */
const OWNERS = ['relay', 'consumer', 'target'];

/** Counts the requests, so that the late answer to an earlier one is dropped. */
const started = { list: 0, letter: 0 };

/**
 * Returns the members with which a request names whose events it means.
 * @param {Owner} owner
 * @returns {Record<string, string>}
 */
function whose({ part, name, database }) {
  if (part === 'relay') return {};
  return database ? { [part]: name, database } : { [part]: name };
}

/** @param {boolean} isDead */
const noun = (isDead) => (isDead ? 'dead letter' : 'event');

/** @param {Owner} owner */
const nameOf = ({ part, name }) => `${part} ${name}`.trim();

/**
 * Opens the list of an owner, and one of its events if that has a number.
 * @param {Owner} owner
 * @param {number} [letter]
 */
export const showLetters = ({ part, name, database }, letter) =>
  go({ letters: part, name, database, letter: letter?.toString() });

/**
 * @param {URLSearchParams} address
 * @returns {Owner | undefined}
 */
function ownerIn(address) {
  const part = OWNERS.find((known) => known === address.get('letters'));
  return part && { part, name: address.get('name') ?? '', database: address.get('database') };
}

/** Lets the address open a list, and one event of it. */
export function connectLetters() {
  const ofOwner = ['letters', 'name', 'database'];
  addView(ofOwner, (address) => list(ownerIn(address), address.has('letter')));
  addView([...ofOwner, 'letter'], (address) => read(ownerIn(address), address.get('letter')));
}

/**
 * @param {Owner | undefined} owner
 * @param {boolean} hasLetter Whether one of its events is opened, too, which then gets the focus.
 */
async function list(owner, hasLetter) {
  const own = ++started.list;
  if (!owner) {
    byId('letters-section').hidden = true;
    return;
  }
  const title = `Failed events of ${nameOf(owner)}`;
  const close = button('Close', 'Close the failed events', () =>
    go({ letters: null, name: null, database: null, letter: null }),
  );
  let content;
  try {
    /** @type {{ letters: Letter[], more: number } | undefined} */
    const found = await ask({ ...READ, title, path: `dead-letters?${new URLSearchParams(whose(owner))}` });
    if (!found) return;
    const { letters, more } = found;
    const rows = letters.map((letter) => row(owner, letter));
    const note = more > 0 && tag('span', {}, `${number(more)} more: ${command('dead-letters list')}`);
    const together = letters.length > 1 && retryAll(owner, letters.length + more);
    content = [
      table(['Number', 'Event', 'Why', 'Since', ''], rows) || tag('p', {}, 'There are none.'),
      tag('p', { class: 'buttons' }, note, together, close),
    ];
  } catch (error) {
    content = [tag('p', {}, wrong(messageOf(error))), tag('p', { class: 'buttons' }, close)];
  }
  if (own !== started.list) return;
  // Another owner may have events that look the same.
  byId('letters').replaceChildren();
  fill('letters', ...content);
  set(byId('letters-title'), title);
  byId('letters-section').hidden = false;
  if (!hasLetter) byId('letters-title').focus();
}

/**
 * @param {Owner} owner
 * @param {number} count
 */
function retryAll(owner, count) {
  const request = {
    verb: 'Retry all',
    what: `Retries these ${number(count)} events, and any that fail before you confirm. Aggregates stay in order.`,
    reason: 'optional',
    path: 'actions/retry',
    body: { ...whose(owner), all: true },
  };
  return actionButton(`Retry all failed events of ${nameOf(owner)}`, request, () => showLetters(owner));
}

/**
 * @param {Owner} owner
 * @param {Letter} letter
 */
function row(owner, letter) {
  const key = `${letter.aggregate_type ?? '–'}/${letter.aggregate_id ?? '–'}`;
  const isDead = letter.state === 'dead';
  return [
    String(letter.letter),
    [tag('b', {}, key), ` ${letter.event_type ?? ''}`, tag('small', {}, `id ${letter.id ?? '–'}`)],
    [letter.error, tag('small', {}, `${letter.reason}; ${isDead ? 'dead letter' : 'will be retried'}`)],
    timed(letter.set_aside_at),
    [
      button('Read', `Read ${noun(isDead)} ${letter.letter}`, () => go({ letter: String(letter.letter) })),
      ...decisions(owner, letter.letter, isDead, () => showLetters(owner)),
    ],
  ];
}

/**
 * @param {Owner | undefined} owner
 * @param {string | null} letter
 */
async function read(owner, letter) {
  const own = ++started.letter;
  byId('letter').hidden = true;
  if (!owner || !letter) return;
  const title = `Event ${letter}`;
  let content;
  try {
    // The number comes from the address, so it must not lead to another route.
    const path = `dead-letters/${Number.parseInt(letter, 10)}?${new URLSearchParams(whose(owner))}`;
    /** @type {LetterDetails | undefined} */
    const found = await ask({ ...READ, title, path });
    if (!found) return;
    const heading = found.state === 'dead' ? `Dead letter ${letter}` : `${title} (${found.state})`;
    content = [tag('h3', {}, `${heading}, attempts: ${number(found.attempts)}`), ...details(found)];
  } catch (error) {
    content = [wrong(messageOf(error))];
  }
  if (own !== started.letter) return;
  fill('letter', ...content);
  byId('letters-section').hidden = false;
  byId('letter').hidden = false;
  byId('letter').focus();
}

/** @param {LetterDetails} letter */
function details({ error, stack, last_tries: tries, headers, payload, history }) {
  const parts = {
    Error: error,
    'Stack trace': stack,
    'Last attempts': tries.map(({ at, attempt, error: why }) => `${timed(at)} attempt ${attempt}: ${why}`).join('\n'),
    Headers: headers ?? 'null',
    Payload: payload ?? 'null',
    History: history.map(({ at, did, by, reason }) => `${timed(at)} ${did} by ${by}: ${reason ?? '–'}`).join('\n'),
  };
  return Object.entries(parts).flatMap(([name, text]) => (text ? [tag('h4', {}, name), tag('pre', {}, text)] : []));
}

/**
 * Returns the buttons with which a failed event is retried or discarded, as far as its owner allows that.
 * @param {Owner} owner
 * @param {number} letter
 * @param {boolean} isDead
 * @param {() => unknown} then It is called after a decision.
 */
export function decisions(owner, letter, isDead, then) {
  /** @type {Record<string, boolean>} */
  const allowed = { retry: isDead || owner.part === 'consumer', discard: isDead || owner.part !== 'relay' };
  return Object.entries(DECISIONS)
    .filter(([action]) => allowed[action])
    .map(([action, decision]) => {
      const label = `${decision.verb} ${noun(isDead)} ${letter} of ${nameOf(owner)}`;
      const body = { ...whose(owner), letters: [letter] };
      return actionButton(label, { ...decision, path: `actions/${action}`, body }, then);
    });
}
