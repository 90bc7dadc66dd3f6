// @ts-check
// What needs attention: one row for each part, however many causes it has.

import { resumeConsumer } from './consumers.js';
import { showLetters } from './dead-letters.js';
import { button, byId, fill, tag } from './dom.js';
import { resumeTarget } from './targets.js';
import { number } from './values.js';

/** @import { Overview, Owner, Problem } from './types.d.ts' */

/** The most rows, and the most names in one of them. The tables have the others. */
const SHOWN = 8;
const NAMED = 3;

/**
 * @typedef {object} Row
 * @property {Problem} worst
 * @property {string[]} names
 * @property {string} what
 * @property {string[]} hints
 * @property {boolean} hasEvents
 * @property {string[]} pauses
 */

/** @param {Overview} overview */
export function problems(overview) {
  const rows = withoutRepeats(byOwner(overview));
  const more = rows.length > SHOWN && tag('li', {}, `and ${number(rows.length - SHOWN)} more, in the tables below`);
  byId('problems-section').hidden = !rows.length;
  fill('problems', ...rows.slice(0, SHOWN).map((row) => line(row, overview.actions)), more);
}

/**
 * Returns the paused types and patterns of a consumer or a target. `*` is all of it.
 * @param {Owner} owner
 * @param {Overview} overview
 */
export function pausesOf({ part, name, database }, { consumers, webhooks }) {
  if (part === 'target') return webhooks?.targets.some((target) => target.name === name && target.paused) ? ['*'] : [];
  if (part !== 'consumer') return [];
  return consumers.find((consumer) => consumer.name === name && consumer.database === database)?.paused_types ?? [];
}

/**
 * @param {Overview} overview Its worst problem comes first.
 * @returns {Row[]}
 */
function byOwner(overview) {
  /** @type {Map<string, Row>} */
  const rows = new Map();
  for (const problem of overview.problems) {
    // The headline has that, and a button for it.
    if (problem.what.startsWith('relay: paused by ')) continue;
    const { part, name, database, what, hint, has_events: hasEvents } = problem;
    const key = JSON.stringify([part, name, database]);
    const row = rows.get(key) ?? {
      worst: problem,
      names: [name],
      what: '',
      hints: [],
      hasEvents,
      pauses: pausesOf(problem, overview),
    };
    row.what += row.what ? `; ${what}` : what;
    row.hasEvents ||= hasEvents;
    if (hint && !row.hints.includes(hint)) row.hints.push(hint);
    rows.set(key, row);
  }
  return [...rows.values()];
}

/**
 * Joins the rows that say the same, as those of all consumers do while no dispatcher runs.
 * @param {Row[]} rows
 */
function withoutRepeats(rows) {
  /** @type {Map<string, Row>} */
  const joined = new Map();
  for (const [index, row] of rows.entries()) {
    const key =
      row.hasEvents || row.pauses.length ? String(index) : JSON.stringify([row.worst.part, row.what, row.hints]);
    const same = joined.get(key);
    if (same) same.names.push(...row.names);
    else joined.set(key, row);
  }
  return [...joined.values()];
}

/**
 * @param {Row} row
 * @param {boolean} actions
 */
function line({ worst, names, what, hints, hasEvents, pauses }, actions) {
  const others = names.length > NAMED ? ` and ${number(names.length - NAMED)} more` : '';
  const name = `${worst.part} ${names.slice(0, NAMED).join(', ')}${others}`.trim();
  const commands = hints.map((hint) => tag('code', { 'data-key': hint }, hint));
  const text = tag('div', {}, tag('b', {}, name), `: ${what}`, ...commands);
  // One button ends several pauses.
  const pattern = pauses.length > 1 ? '*' : pauses[0];
  const buttons = [
    hasEvents && button('Show the events…', `Show the events of ${name}`, () => showLetters(worst)),
    pattern && (worst.part === 'target' ? resumeTarget(worst.name) : resumeConsumer(worst, pattern)),
  ];
  const key = JSON.stringify([worst.part, worst.name, worst.database]);
  return tag('li', { 'data-condition': worst.condition, 'data-key': key }, text, ...(actions ? buttons : []));
}
