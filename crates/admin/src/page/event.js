// @ts-check
// One event, as `waljet trace` shows it: its way, its payload, and a button for each repair.

import { addView, go } from './address.js';
import { resumeConsumer } from './consumers.js';
import { decisions, showLetters } from './dead-letters.js';
import { block, button, byId, failure, fill, table, tag, wrong } from './dom.js';
import { onChange, overview, Source } from './state.js';
import { isTrouble, steps, timerStep } from './steps.js';
import { resumeTarget } from './targets.js';
import { timed } from './values.js';

/** @import { Trace, WayStep } from './types.d.ts' */

const SHOW = { title: 'Show an event', what: 'Events are shown only with the token.', verb: 'Show' };

/** @type {Source<Trace>} */
const traced = new Source(SHOW);

/** The keys of the address, without an event. */
export const NO_EVENT = { event: null, sequence: null };

/** @param {{ id: string, sequence?: number | null }} event A sequence needs no search. */
export const openEvent = ({ id, sequence }) =>
  go({ ...NO_EVENT, ...(sequence ? { sequence: String(sequence) } : { event: id }) });

const closeEvent = () => go(NO_EVENT);

/** Lets the address open an event. */
export function connectEvent() {
  addView(Object.keys(NO_EVENT), async (address) => {
    const [id, sequence] = [address.get('event'), address.get('sequence')];
    const name = sequence ? `sequence=${encodeURIComponent(sequence)}` : id && `id=${encodeURIComponent(id)}`;
    if (await traced.follow(name ? `event?${name}&payload=true` : false)) byId('event').focus();
  });
  onChange(() => {
    byId('event').hidden = !traced.answer && !traced.error;
    fill('event', failure(traced), ...(traced.answer ? parts(traced.answer) : []));
  });
}

/** @param {Trace} trace */
function parts(trace) {
  const { id, type, aggregate, tenant_id: tenant, at, timer, copies, passed_over: passedOver } = trace;
  const way = [...(timer ? [timerStep(timer)] : []), ...(trace.state === 'scheduled' ? [] : steps(trace, trace.relay))];
  const facts = [`id ${id}`, tenant && `tenant ${tenant}`, at && `committed at ${timed(at)}`];
  const replays = copies.map(({ run, stored_at: when }) => `copied by replay ${run} at ${timed(when)}`);
  const others = passedOver.map(({ part, name, why }) => tag('li', {}, `${part} ${name}: ${why}`));
  if (trace.more_passed_over) others.push(tag('li', {}, `and ${trace.more_passed_over} more`));
  return [
    tag(
      'header',
      {},
      tag('h3', {}, [type ?? 'Event', aggregate].filter(Boolean).join(' of ')),
      button('Close', 'Close the event', closeEvent),
    ),
    tag('small', {}, [...facts, ...replays].filter(Boolean).join(', ')),
    table(
      ['Where', 'State', 'What happened', ''],
      way.map((step) => row(trace, step)),
    ),
    ...[...trace.unread, ...trace.warnings].map((fault) => tag('p', {}, wrong(`not readable: ${fault}`))),
    ...(others.length ? [tag('h4', {}, 'Not delivered to'), tag('ul', {}, ...others)] : []),
    block('Payload', trace.payload),
    block('Headers', trace.headers),
  ];
}

/**
 * @param {Trace} trace
 * @param {WayStep} step
 */
function row(trace, step) {
  const { title, state, what, hint, attempts } = step;
  const buttons = repairs(trace, step);
  // A command is only needed where the page cannot help.
  const command = hint && !buttons.length && tag('small', {}, hint);
  // A retry may fail with the same error. Then only this number shows that it has run.
  const tried = state === 'dead' && attempts ? tag('small', {}, `attempts so far: ${attempts}`) : null;
  return [title, isTrouble(step) ? wrong(state) : state, [what, tried, command], buttons];
}

/**
 * Returns whether a step that can be resumed is paused. If not, it is only failing.
 * @param {WayStep} step
 */
function isPaused({ part, name, database, paused, resume }) {
  if (part === 'target') return Boolean(paused);
  const consumer = overview.answer?.consumers.find((other) => other.name === name && other.database === database);
  const handler = consumer?.handlers?.find(({ types }) => types.includes(resume ?? ''));
  return handler?.state !== 'down' || Boolean(consumer?.paused_types?.includes(resume ?? ''));
}

/**
 * @param {Trace} trace
 * @param {WayStep} step
 */
function repairs(trace, step) {
  const { part, name, title, letter, behind, resume } = step;
  const buttons = letter ? decisions(step, letter, step.state === 'dead', trace) : [];
  if (letter) buttons.unshift(button('Read', `Read the failures of ${title}`, () => showLetters(step, letter)));
  if (resume) {
    const paused = isPaused(step);
    buttons.unshift(part === 'target' ? resumeTarget(name, paused) : resumeConsumer(step, resume, paused));
  }
  if (behind) {
    const open = () => openEvent({ id: behind });
    buttons.push(button('Open that event', `Open the event that blocks ${title}`, open));
  }
  return buttons;
}
