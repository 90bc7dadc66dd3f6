// @ts-check
// One event, as `waljet trace` shows it: its way, its payload, and a button for each repair.

import { addView, go } from './address.js';
import { ask } from './ask.js';
import { resumeConsumer } from './consumers.js';
import { decisions, showLetters } from './dead-letters.js';
import { button, byId, fill, messageOf, table, tag, wrong } from './dom.js';
import { isTrouble, steps, timerStep } from './steps.js';
import { resumeTarget } from './targets.js';
import { timed } from './values.js';

/** @import { Trace, WayStep } from './types.d.ts' */

const SHOW = { title: 'Show an event', what: 'Events are shown only with the token.', verb: 'Show' };
/** A repair only records a decision. So the event is read again after these pauses, in milliseconds. */
const AFTER_REPAIR = [500, 1000, 2000, 4000];
/** Milliseconds until an event is read again if a server has not answered. The pause doubles each time. */
const FIRST_BACKOFF = 2000;
const SERVICE_UNAVAILABLE = 503;

/**
 * @typedef {object} Sheet
 * @property {Record<string, string>} query It names the event by id or sequence.
 * @property {() => Promise<void>} refreshList
 * @property {number} [retry] The timer that reads the event again.
 */

/** @type {Sheet | undefined} */
let current;

/** The keys of the address, without an event. */
export const NO_EVENT = { event: null, sequence: null };

/** @param {{ id: string, sequence?: number | null }} event A sequence needs no search. */
export const openEvent = ({ id, sequence }) =>
  go({ ...NO_EVENT, ...(sequence ? { sequence: String(sequence) } : { event: id }) });

const closeEvent = () => go(NO_EVENT);

/**
 * Lets the address open an event.
 * @param {Sheet['refreshList']} refreshList
 */
export function connectEvent(refreshList) {
  addView(Object.keys(NO_EVENT), async (address) => {
    const [id, sequence] = [address.get('event'), address.get('sequence')];
    /** @type {Sheet | undefined} */
    const sheet = sequence ? { query: { sequence }, refreshList } : id ? { query: { id }, refreshList } : undefined;
    current = sheet;
    byId('event').hidden = true;
    // The buttons belong to the sheet, even if the next one looks the same.
    fill('event');
    if (!sheet) return;
    await read(sheet);
    if (sheet === current) byId('event').focus();
  });
}

/** @param {Sheet} sheet */
async function read(sheet, backoff = FIRST_BACKOFF) {
  let content;
  let isIncomplete;
  try {
    /** @type {Trace | undefined} */
    const trace = await ask({ ...SHOW, path: `event?${new URLSearchParams({ ...sheet.query, payload: 'true' })}` });
    if (!trace) return;
    content = parts(sheet, trace);
    isIncomplete = trace.unread.length > 0;
  } catch (error) {
    content = [wrong(messageOf(error))];
    isIncomplete = error instanceof Error && error.cause === SERVICE_UNAVAILABLE;
  }
  if (sheet !== current) return;
  clearTimeout(sheet.retry);
  if (isIncomplete) sheet.retry = setTimeout(() => sheet === current && read(sheet, 2 * backoff), backoff);
  fill('event', ...content);
  byId('event').hidden = false;
}

/**
 * The list has shown its own fault when it was read first, and keeps what it has.
 * @param {Sheet} sheet
 */
const refresh = (sheet) => Promise.allSettled([read(sheet), sheet.refreshList()]);

/** @param {Sheet} sheet */
async function watch(sheet) {
  for (const pause of AFTER_REPAIR) {
    await new Promise((done) => setTimeout(done, pause));
    if (sheet !== current) return;
    await refresh(sheet);
  }
}

/**
 * @param {Sheet} sheet
 * @param {Trace} trace
 */
function parts(sheet, trace) {
  const { id, type, aggregate, tenant_id: tenant, at, timer, copies, passed_over: passedOver } = trace;
  const way = [...(timer ? [timerStep(timer)] : []), ...(trace.state === 'scheduled' ? [] : steps(trace, trace.relay))];
  const facts = [`id ${id}`, tenant && `tenant ${tenant}`, at && `committed at ${timed(at)}`];
  const replays = copies.map(({ run, stored_at: when }) => `copied by replay ${run} at ${timed(when)}`);
  const others = passedOver.map(({ part, name, why }) => tag('li', {}, `${part} ${name}: ${why}`));
  if (trace.more_passed_over) others.push(tag('li', {}, `and ${trace.more_passed_over} more`));
  /** @type {(name: string, text: string | null | undefined) => Node[]} */
  const value = (name, text) => (text ? [tag('h4', {}, name), tag('pre', {}, text)] : []);
  return [
    tag(
      'header',
      {},
      tag('h3', {}, [type ?? 'Event', aggregate].filter(Boolean).join(' of ')),
      button('Refresh', 'Refresh the event', () => refresh(sheet)),
      button('Close', 'Close the event', closeEvent),
    ),
    tag('small', {}, [...facts, ...replays].filter(Boolean).join(', ')),
    table(
      ['Where', 'State', 'What happened', ''],
      way.map((step) => row(sheet, step)),
    ),
    ...[...trace.unread, ...trace.warnings].map((fault) => tag('p', {}, wrong(`not readable: ${fault}`))),
    ...(others.length ? [tag('h4', {}, 'Not delivered to'), tag('ul', {}, ...others)] : []),
    ...value('Payload', trace.payload),
    ...value('Headers', trace.headers),
  ];
}

/**
 * @param {Sheet} sheet
 * @param {WayStep} step
 */
function row(sheet, step) {
  const { title, state, what, hint, attempts } = step;
  const buttons = repairs(sheet, step);
  // A command is only needed where the page cannot help.
  const command = hint && !buttons.length && tag('small', {}, hint);
  // A retry may fail with the same error. Then only this number shows that it has run.
  const tried = state === 'dead' && attempts ? tag('small', {}, `attempts so far: ${attempts}`) : null;
  return [title, isTrouble(step) ? wrong(state) : state, [what, tried, command], buttons];
}

/**
 * @param {Sheet} sheet
 * @param {WayStep} step
 */
function repairs(sheet, step) {
  const { part, name, title, letter, behind, resume } = step;
  const then = () => watch(sheet);
  const buttons = letter ? decisions(step, letter, step.state === 'dead', then) : [];
  if (letter && part === 'consumer') {
    buttons.unshift(button('Read', `Read the failures of ${title}`, () => showLetters(step, letter)));
  }
  if (resume) buttons.unshift(part === 'target' ? resumeTarget(name, then) : resumeConsumer(step, resume, then));
  if (behind) {
    const open = () => openEvent({ id: behind });
    buttons.push(button('Open that event', `Open the event that blocks ${title}`, open));
  }
  return buttons;
}
