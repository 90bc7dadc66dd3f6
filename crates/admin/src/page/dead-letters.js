// @ts-check
// The failed events of the relay, a consumer or a target, for those who have the token: read, retry and discard.

import { actionButton, ask } from './ask.js';
import { button, byId, fill, messageOf, table, tag, wrong } from './dom.js';
import { number, set, timed } from './values.js';

/** @import { Letter, LetterDetails, Owner } from './types.d.ts' */

const READ = { what: 'Events and their errors are shown only with the token.', verb: 'Show' };
const DECISIONS = {
  retry: {
    verb: 'Retry',
    what: 'It is tried again, and then the later events that wait for it. If the cause is not fixed, it fails again.',
    reason: 'optional',
  },
  discard: {
    verb: 'Discard',
    what: 'The event is never tried again. The later events that wait for it continue.',
    reason: 'required',
  },
};

/**
 * Returns the members with which a request names whose events it means.
 * @param {Owner} owner
 * @returns {Record<string, string>}
 */
function whose({ part, name, database }) {
  if (part === 'relay') return {};
  return database ? { [part]: name, database } : { [part]: name };
}

/** @param {Owner} owner */
export async function showLetters(owner) {
  const title = `Failed events of ${`${owner.part} ${owner.name}`.trim()}`;
  try {
    /** @type {{ letters: Letter[], more: number } | undefined} */
    const found = await ask({ ...READ, title, path: `dead-letters?${new URLSearchParams(whose(owner))}` });
    if (!found) return;
    const rows = table(
      ['Number', 'Event', 'Why', 'Since', ''],
      found.letters.map((letter) => row(owner, letter)),
    );
    const more = found.more > 0 && tag('p', {}, `${number(found.more)} more: waljet dead-letters list`);
    // Another owner may have events that look the same.
    byId('letters').replaceChildren();
    fill('letters', rows || tag('p', {}, 'There are none.'), more);
  } catch (error) {
    fill('letters', tag('p', {}, wrong(messageOf(error))));
  }
  set(byId('letters-title'), title);
  byId('letter').hidden = true;
  byId('letters-section').hidden = false;
  byId('letters-title').focus();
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
    [letter.error, tag('small', {}, `${letter.reason}; ${isDead ? 'dead letter' : 'is tried again'}`)],
    timed(letter.set_aside_at),
    [
      button('Read', `Read dead letter ${letter.letter}`, () => read(owner, letter)),
      ...decisions(owner, letter.letter, isDead, () => showLetters(owner)),
    ],
  ];
}

/**
 * @param {Owner} owner
 * @param {Letter} letter
 */
async function read(owner, { letter }) {
  const title = `Dead letter ${letter}`;
  try {
    /** @type {LetterDetails | undefined} */
    const found = await ask({ ...READ, title, path: `dead-letters/${letter}?${new URLSearchParams(whose(owner))}` });
    if (!found) return;
    const history = found.history.map(({ at, did, by, reason }) => `${timed(at)} ${did} by ${by}: ${reason ?? '–'}`);
    const parts = {
      Error: found.error,
      Headers: found.headers,
      Payload: found.payload,
      History: history.join('\n') || '–',
    };
    const shown = Object.entries(parts).flatMap(([name, value]) => [
      tag('small', {}, name),
      tag('pre', {}, value ?? 'null'),
    ]);
    fill('letter', tag('h2', {}, `${title}, attempts: ${number(found.attempts)}`), ...shown);
  } catch (error) {
    fill('letter', wrong(messageOf(error)));
  }
  byId('letter').hidden = false;
  byId('letter').focus();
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
      const label = `${decision.verb} dead letter ${letter} of ${`${owner.part} ${owner.name}`.trim()}`;
      const body = { ...whose(owner), letters: [letter] };
      return actionButton(label, { ...decision, path: `actions/${action}`, body }, then);
    });
}
