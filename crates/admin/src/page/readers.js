// @ts-check
// Plots the rate and the lag of the consumers and the webhooks.
//
// A process reads them only while somebody looks. So the page remembers the readings, from when it was opened.

import { arrange, byId, tag } from './dom.js';
import { Plot, RATE, SPAN, TIME } from './plot.js';
import { number, set } from './values.js';
import { SMOOTHED, worstFirst } from './way.js';

/** @import { Overview, Stage } from './types.d.ts' */

/** The most readers that are plotted. Those that need attention come first. */
const SHOWN = 6;
/** After so many seconds without a reading there is a gap. A page in the background reads every ten seconds. */
const GAP = 25;

/**
 * @typedef {object} Reader
 * @property {{ at: number, count: number | null, lag: number | null }[]} readings
 * @property {{ element: HTMLElement, rate: Plot, lag: Plot }} [view]
 */

/** @type {Map<string, Reader>} */
let known = new Map();

/** @param {Overview} overview */
export function readers({ stages, read_at: readAt }) {
  const now = Date.parse(readAt) / 1000;
  const [, , ...ends] = stages;
  const before = known;
  known = new Map();
  const all = ends.map((stage) => {
    // Consumers of different databases may have the same name.
    let key = `${stage.part} ${stage.name}`;
    while (known.has(key)) key += ' ';
    const reader = before.get(key) ?? { readings: [] };
    known.set(key, reader);
    // There may be a thousand readers, so only the ends of their lists are looked at.
    const { readings } = reader;
    while ((readings[0]?.at ?? now) <= now - SPAN - SMOOTHED) readings.shift();
    while ((readings.at(-1)?.at ?? 0) >= now) readings.pop();
    readings.push({ at: now, count: stage.count, lag: stage.lag_seconds });
    return { ...stage, reader };
  });
  const shown = worstFirst(all)
    .slice(0, SHOWN)
    .map((stage) => draw(stage, stage.reader, now));
  byId('readers').hidden = !shown.length;
  set(byId('reader-note'), all.length > SHOWN ? `${SHOWN} of ${number(all.length)}, those with problems first.` : '');
  arrange(byId('reader-plots'), shown);
}

/**
 * @param {Stage} stage
 * @param {Reader} reader
 * @param {number} now
 */
function draw(stage, reader, now) {
  reader.view ??= view(stage);
  /** @type {Record<'rate' | 'lag', [number, number | null][]>} */
  const points = { rate: [], lag: [] };
  reader.readings.forEach(({ at, count, lag }, index, all) => {
    const last = all[index - 1];
    if (last && at - last.at > GAP) for (const line of Object.values(points)) line.push([last.at + 1, null]);
    const base = all.findLast((other) => other.at <= at - SMOOTHED) ?? all[0];
    if (at <= now - SPAN) return;
    points.lag.push([at, lag]);
    // A consumer that was rewound has a lower count than before.
    const more = base && base.at < at && count !== null && base.count !== null && count >= base.count;
    points.rate.push([at, more ? (count - (base.count ?? 0)) / (at - base.at) : null]);
  });
  reader.view.rate.draw(points.rate, now - SPAN, now);
  reader.view.lag.draw(points.lag, now - SPAN, now);
  return reader.view.element;
}

/** @param {Stage} stage */
function view({ part, name }) {
  const title = `${part} ${name}`.trim();
  /** @param {string} caption */
  const figure = (caption) => tag('figure', {}, tag('figcaption', {}, tag('span', {}, caption), tag('b', {})));
  // The position of a consumer also passes the messages that it does not want.
  const [rate, lag] = [figure(part === 'webhooks' ? 'Delivered' : 'Messages passed'), figure('Lag')];
  const element = tag('section', { 'aria-label': title }, tag('h3', {}, title), rate, lag);
  return { element, rate: new Plot(rate, RATE), lag: new Plot(lag, TIME) };
}
