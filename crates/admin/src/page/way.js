// @ts-check
// What needs attention, and the way of the events as a picture.

import { showLetters } from './dead-letters.js';
import { button, byId, fill, tag } from './dom.js';
import { number, rate } from './values.js';

/** @import { Overview, Problem, Stage } from './types.d.ts' */

/** The most readers of the stream in the picture, and the most problems. The tables have the others. */
const SHOWN = 8;
const ORDER = ['stuck', 'attention', 'unknown', 'good'];

/**
 * @template {Stage} T
 * @param {T[]} stages
 */
export const worstFirst = (stages) =>
  stages.toSorted((a, b) => ORDER.indexOf(a.condition) - ORDER.indexOf(b.condition));

/** @type {Map<string, { count: number, at: number, speed: number | undefined }>} */
const counters = new Map();

/**
 * Returns the events a second between the last two readings.
 * @param {Stage} stage
 * @param {number} at
 */
function speed({ part, name, count }, at) {
  const key = `${part} ${name}`;
  const before = counters.get(key);
  if (count === null) return undefined;
  if (before?.at === at) return before.speed;
  // A process that has started again counts from 0.
  const speed = before && count >= before.count ? ((count - before.count) * 1000) / (at - before.at) : undefined;
  counters.set(key, { count, at, speed });
  return speed;
}

/** @param {Overview} overview */
export function way({ stages, problems, read_at: readAt, actions }) {
  /** @param {Stage} stage */
  const box = (stage) => {
    const perSecond = speed(stage, Date.parse(readAt));
    const figures = [perSecond !== undefined && rate(perSecond), stage.backlog].filter(Boolean).join(', ');
    const title = tag('b', {}, `${stage.part} ${stage.name}`);
    return tag(
      'li',
      { 'data-condition': stage.condition },
      title,
      tag('em', {}, stage.state),
      tag('span', {}, figures || '–'),
    );
  };
  const [outbox, stream, ...ends] = stages;
  fill('way-outbox', outbox && box(outbox));
  fill('way-stream', stream && box(stream));
  fill('way-ends', ...worstFirst(ends).slice(0, SHOWN).map(box), more(ends));
  byId('problems-section').hidden = !problems.length;
  fill('problems', ...problems.slice(0, SHOWN).map((problem) => line(problem, actions)), more(problems));
}

/** @param {unknown[]} all */
const more = (all) =>
  all.length > SHOWN && tag('li', {}, `and ${number(all.length - SHOWN)} more, in the tables below`);

/**
 * @param {Problem} problem
 * @param {boolean} actions
 */
function line(problem, actions) {
  const name = `${problem.part} ${problem.name}`.trim();
  const text = tag('div', {}, tag('b', {}, name), `: ${problem.what}`, problem.hint && tag('code', {}, problem.hint));
  const show =
    actions &&
    problem.has_events &&
    button('Show the events…', `Show the events of ${name}`, () => showLetters(problem));
  return tag('li', { 'data-condition': problem.condition }, text, show);
}
