// @ts-check
// Looks up one event, as `waljet trace` does.

import { ask } from './ask.js';
import { fill, input, messageOf, table, tag, wrong } from './dom.js';

/** @import { Step, Trace } from './types.d.ts' */

/** @param {Event} submitted */
export async function lookUp(submitted) {
  submitted.preventDefault();
  const path = `event?${new URLSearchParams({ id: input('lookup-id').value.trim() })}`;
  try {
    /** @type {Trace | undefined} */
    const trace = await ask({
      title: 'Look up an event',
      what: 'Events are shown only with the token.',
      verb: 'Look up',
      path,
    });
    if (!trace) return;
    const letter = trace.dead_letter;
    const what = letter ? `dead letter ${letter.letter}: ${letter.error}` : trace.meaning;
    const rows = [
      ...(trace.timer ? [row('timer', timerStep(trace.timer))] : []),
      ...(trace.state === 'scheduled' ? [] : [row('stream', { name: '', state: trace.state, what, hint: null })]),
      ...trace.consumers.map((step) => row('consumer', step)),
      ...trace.targets.map((step) => row('target', step)),
      ...trace.unread.map((why) => row('others', { name: '', state: 'not readable', what: why, hint: null })),
    ];
    fill('lookup-result', table(['Where', 'State', 'What happened'], rows));
  } catch (error) {
    fill('lookup-result', wrong(messageOf(error)));
  }
}

/**
 * @param {NonNullable<Trace['timer']>} timer
 * @returns {Step}
 */
function timerStep({ due_at: dueAt, refusal, paused }) {
  if (paused) return { name: '', state: 'paused', what: `due at ${dueAt}`, hint: 'waljet timers resume' };
  return { name: '', state: refusal ? 'refused' : 'scheduled', what: refusal ?? `due at ${dueAt}`, hint: null };
}

/**
 * @param {string} part
 * @param {Step} step
 */
function row(part, { name, state, what, hint }) {
  const isFine = ['scheduled', 'stored', 'pending', 'done', 'waiting'].includes(state);
  return [`${part} ${name}`, isFine ? state : wrong(state), [what, hint && tag('small', {}, hint)]];
}
