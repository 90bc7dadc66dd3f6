// @ts-check
// The way of an event as a list of steps: the relay, and each consumer and target that wants it.

import { command, timed } from './values.js';

/** @import { RelayAnswer, Step, Summary, Timer, WayStep } from './types.d.ts' */

const FINE = ['scheduled', 'stored', 'replayed', 'committed', 'done', 'sending', 'discarded'];
const REPUBLISH = 'If its type or tenant is wrong, correct the code that publishes it, and publish the event again.';

/**
 * Returns whether a person has to look at a step. Waiting is normal unless something can be done about it.
 * @param {WayStep} step
 */
export const isTrouble = ({ state, hint }) =>
  ['waiting', 'pending'].includes(state) ? Boolean(hint) : !FINE.includes(state);

/**
 * @param {Summary} event
 * @param {RelayAnswer | null} relay
 * @returns {WayStep[]}
 */
export function steps(event, relay) {
  const { consumers, targets, unwanted } = event;
  /** @type {(part: 'consumer' | 'target') => (step: Step) => WayStep} */
  const of = (part) => (step) => {
    // Only a dead letter that is still open has a number.
    const state = step.state === 'dead' && !step.letter ? 'discarded' : step.state;
    return { ...step, state, part, title: `${part} ${step.name}` };
  };
  /** @type {WayStep[]} */
  const nobody = unwanted
    ? [{ part: 'stream', name: '', title: 'consumers and targets', state: 'unwanted', what: unwanted, hint: REPUBLISH }]
    : [];
  return [relayStep(event, relay), ...consumers.map(of('consumer')), ...targets.map(of('target')), ...nobody];
}

/**
 * @param {Summary} event
 * @param {RelayAnswer | null} relay
 * @returns {WayStep}
 */
function relayStep({ state, meaning, dead_letter: letter, other_stream: stream }, relay) {
  if (stream) return { part: 'stream', name: '', title: `stream ${stream}`, state, what: meaning };
  /** @type {WayStep} */
  const step = { part: 'relay', name: '', title: 'relay', state, what: meaning };
  if (letter?.state === 'dead') {
    const what = `dead letter ${letter.letter}: ${letter.error}`;
    return { ...step, state: 'dead', what, letter: letter.letter, hint: command(`dead-letters show ${letter.letter}`) };
  }
  if (letter?.state === 'parked') {
    return {
      ...step,
      state: 'waiting',
      what: 'behind a dead letter of its aggregate',
      hint: command('dead-letters list'),
    };
  }
  if (letter?.state === 'retry')
    return { ...step, state: 'retry', what: `dead letter ${letter.letter} will be retried` };
  if (letter?.state === 'discarded' && state === 'dead-lettered') {
    return { ...step, state: 'discarded', what: `dead letter ${letter.letter} was discarded` };
  }
  if (letter) return { ...step, what: `dead letter ${letter.letter}, ${letter.state}: ${letter.error}` };
  if (state !== 'pending' || !relay || relay.ready) return step;
  return {
    ...step,
    what: `${meaning}: ${relay.reason ?? 'the relay is not ready'}`,
    hint: relay.hint ?? command('status'),
  };
}

/**
 * @param {Timer} timer
 * @returns {WayStep}
 */
export function timerStep({ due_at: dueAt, refusal, paused }) {
  const due = dueAt ? `due at ${timed(dueAt)}` : 'due in the far future';
  /** @type {WayStep} */
  const step = { part: 'timers', name: '', title: 'timer', state: 'scheduled', what: due };
  if (paused) return { ...step, state: 'paused', hint: command('timers resume') };
  return refusal ? { ...step, state: 'refused', what: refusal } : step;
}
