// @ts-check
// The way of the events as a picture.

import { fill, tag } from './dom.js';
import { number, rate } from './values.js';

/** @import { Overview, Stage } from './types.d.ts' */

/** The most readers of the stream in the picture. The tables have the others. */
const SHOWN = 8;
const ORDER = ['stuck', 'attention', 'unknown', 'good'];
/** A consumer stores its position only now and then, so a rate is the average of so many seconds. */
export const SMOOTHED = 6;

/**
 * @template {Stage} T
 * @param {T[]} stages
 */
export const worstFirst = (stages) =>
  stages.toSorted((a, b) => ORDER.indexOf(a.condition) - ORDER.indexOf(b.condition));

/** @type {Map<string, { count: number, at: number }[]>} */
const counters = new Map();

/**
 * Returns the recent events a second.
 * @param {string} key
 * @param {number | null} count
 * @param {number} at in seconds
 */
function speed(key, count, at) {
  if (count === null) return undefined;
  // A process that has started again counts from 0.
  const earlier = (counters.get(key) ?? []).filter((reading) => reading.at < at && reading.count <= count);
  while ((earlier[1]?.at ?? at) <= at - SMOOTHED) earlier.shift();
  counters.set(key, [...earlier, { count, at }]);
  const [base] = earlier;
  return base && (count - base.count) / (at - base.at);
}

/** @param {Overview} overview */
export function way({ stages, read_at: readAt }) {
  const [outbox, stream, ...ends] = stages;
  /** @param {Stage} stage */
  const box = (stage) => {
    // Consumers of different databases may have the same name.
    const place = ends.filter(({ name }) => name === stage.name).indexOf(stage);
    const perSecond = speed(`${stage.part} ${stage.name} ${place}`, stage.count, Date.parse(readAt) / 1000);
    const figures = [perSecond !== undefined && rate(perSecond), stage.backlog].filter(Boolean).join(', ');
    const title = tag('b', {}, `${stage.part} ${stage.name}`);
    return tag(
      'li',
      { 'data-condition': stage.condition, 'data-key': `${stage.part} ${stage.name}` },
      title,
      tag('em', {}, stage.state),
      tag('span', {}, figures || '–'),
    );
  };
  fill('way-outbox', outbox && box(outbox));
  fill('way-stream', stream && box(stream));
  const more = ends.length > SHOWN && tag('li', {}, `and ${number(ends.length - SHOWN)} more, in the tables below`);
  fill('way-ends', ...worstFirst(ends).slice(0, SHOWN).map(box), more);
}
