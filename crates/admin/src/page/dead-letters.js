// @ts-check
// The failed events of the relay, a consumer or a target, for those who have the token: read, retry and discard.

import { addView, go } from './address.js';
import { actionButton } from './ask.js';
import { block, button, byId, failure, fill, table, tag } from './dom.js';
import { NOT_FOUND, onChange, Source } from './state.js';
import { command, number, set, timed } from './values.js';

/** @import { Letter, LetterDetails, Names, Owner } from './types.d.ts' */

const READ = {
  title: 'Show the failed events',
  what: 'Events and their errors are shown only with the token.',
  verb: 'Show',
};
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

/** @type {Source<{ letters: Letter[], more: number }>} */
const listing = new Source(READ);
/** @type {Source<LetterDetails>} */
const opened = new Source(READ);
/** @type {Owner | undefined} */
let shownOwner;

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
  addView(ofOwner, async (address) => {
    shownOwner = ownerIn(address);
    const path = shownOwner ? `dead-letters?${new URLSearchParams(whose(shownOwner))}` : false;
    if ((await listing.follow(path)) && !address.has('letter')) byId('letters-title').focus();
  });
  addView([...ofOwner, 'letter'], async (address) => {
    const [owner, letter] = [ownerIn(address), address.get('letter')];
    // The number comes from the address, so it must not lead to another route.
    const path = owner && letter && `dead-letters/${Number.parseInt(letter, 10)}?${new URLSearchParams(whose(owner))}`;
    if (await opened.follow(path || false)) byId('letter').focus();
  });
  onChange(show);
}

function show() {
  const [hasList, hasLetter] = [listing, opened].map(({ answer, error }) => Boolean(answer ?? error));
  byId('letters-section').hidden = !hasList && !hasLetter;
  byId('letter').hidden = !hasLetter;
  set(byId('letters-title'), shownOwner && hasList ? `Failed events of ${nameOf(shownOwner)}` : '');
  fill('letters', ...(shownOwner && hasList ? list(shownOwner) : []));
  if (opened.error?.cause === NOT_FOUND) fill('letter', 'This event is not among the failed events any more.');
  else fill('letter', failure(opened), ...(opened.answer ? details(opened.answer) : []));
}

/** @param {Owner} owner */
function list(owner) {
  const { letters = [], more = 0 } = listing.answer ?? {};
  const rows = letters.map((letter) => row(owner, letter));
  const note = more > 0 && tag('span', {}, `${number(more)} more: ${command('dead-letters list')}`);
  const together = letters.length > 1 && retryAll(owner, letters.length + more);
  const close = () => go({ letters: null, name: null, database: null, letter: null });
  return [
    failure(listing),
    table(['Number', 'Event', 'Why', 'Since', ''], rows) || (listing.answer && tag('p', {}, 'There are none.')),
    tag('p', { class: 'buttons' }, note, together, button('Close', 'Close the failed events', close)),
  ];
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
  return actionButton(`Retry all failed events of ${nameOf(owner)}`, request);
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
      ...decisions(owner, letter.letter, isDead, { type: letter.event_type, aggregate: key, id: letter.id ?? '–' }),
    ],
  ];
}

/** @param {LetterDetails} letter */
function details({ letter, state, attempts, error, hint, stack, last_tries: tries, headers, payload, history }) {
  const heading = state === 'dead' ? `Dead letter ${letter}` : `Event ${letter} (${state})`;
  const parts = {
    Error: error,
    'What to do': hint,
    'Stack trace': stack,
    'Last attempts': tries.map(({ at, attempt, error: why }) => `${timed(at)} attempt ${attempt}: ${why}`).join('\n'),
    Headers: headers ?? 'null',
    Payload: payload ?? 'null',
    History: history.map(({ at, did, by, reason }) => `${timed(at)} ${did} by ${by}: ${reason ?? '–'}`).join('\n'),
  };
  const blocks = Object.entries(parts).map(([name, text]) => block(name, text));
  return [tag('h3', {}, `${heading}, attempts: ${number(attempts)}`), ...blocks];
}

/**
 * Returns the buttons with which a failed event is retried or discarded, as far as its owner allows that.
 * @param {Owner} owner
 * @param {number} letter
 * @param {boolean} isDead
 * @param {Omit<Names, 'tenant_id'>} event
 */
export function decisions(owner, letter, isDead, { type, aggregate, id }) {
  const about = `${[aggregate, type].filter(Boolean).join(' ')}, id ${id}`;
  /** @type {Record<string, boolean>} */
  const allowed = { retry: isDead || owner.part === 'consumer', discard: isDead || owner.part !== 'relay' };
  return Object.entries(DECISIONS)
    .filter(([action]) => allowed[action])
    .map(([action, decision]) => {
      const label = `${decision.verb} ${noun(isDead)} ${letter} of ${nameOf(owner)}`;
      const body = { ...whose(owner), letters: [letter] };
      return actionButton(label, { ...decision, about, path: `actions/${action}`, body });
    });
}
