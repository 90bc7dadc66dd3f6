// @ts-check
// The headline. It is green only if this process and every part that it can see are.

import { byId } from './dom.js';
import { pausesOf } from './problems.js';
import { PARTS } from './relay.js';
import { bytes, number, set, timed } from './values.js';

/** @import { Overview, Status, Verdict } from './types.d.ts' */

let said = '';

/** @param {NonNullable<Status['paused']>} paused */
export const pausedBy = ({ by, at, reason }) =>
  `${by} since ${timed(at)}${reason ? `: ${reason.replace(/\.$/, '')}` : ''}`;

/**
 * @param {Status} status
 * @param {Overview | undefined} overview
 * @returns {Verdict}
 */
export function judge(status, overview) {
  const { paused } = status;
  if (paused) {
    // A paused relay that polls does not look at the table, so it cannot say how much waits there.
    const waits = status.polling
      ? 'New events wait in the outbox table'
      : `${bytes(status.lag_bytes)} of WAL is waiting`;
    return { state: 'paused', title: 'Paused', reason: `By ${pausedBy(paused)}. ${waits} until the relay is resumed.` };
  }
  const standby = status.standby || status.code === 'slot-active';
  if (!status.ready && !standby) {
    return { state: 'not-ready', title: 'Not ready', reason: plainly(status.reason ?? ''), hint: status.hint };
  }
  if (!overview) {
    return { state: 'unknown', title: 'Checking', reason: 'This process is healthy. Waiting for other components.' };
  }
  const problems = overview.problems.filter((problem) => problem.condition !== 'unknown');
  if (problems.length) {
    const isStuck = problems.some((problem) => problem.condition === 'stuck');
    const names = [...new Set(problems.map(({ part, name }) => `${part} ${name}`.trim()))];
    const others = names.length > 4 ? ` and ${number(names.length - 4)} more` : '';
    const isPaused = problems.every((problem) => pausesOf(problem, overview).length);
    const title = isStuck ? 'Events are stuck' : isPaused ? 'Partly paused' : 'Events are late or failing';
    return {
      state: isStuck ? 'not-ready' : 'attention',
      title,
      reason: `At ${names.slice(0, 4).join(', ')}${others}.`,
    };
  }
  if (standby) {
    const reason = 'Another process is active. This process takes over when the active one stops.';
    return { state: 'standby', title: 'Standby', reason };
  }
  if (overview.problems.length) {
    return { state: 'unknown', title: 'Ready, as far as known', reason: 'This process cannot check all components.' };
  }
  return { state: 'ready', title: 'Ready', reason: 'Events flow, and none is stuck.' };
}

/**
 * Says which part of the relay a reason is about: `sink: …` becomes `publishing: …`.
 * @param {string} reason
 */
function plainly(reason) {
  const part = Object.entries(PARTS).find(([name]) => reason.startsWith(`${name}: `));
  const text = part ? reason.replace(...part) : reason;
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** @param {Verdict} verdict */
export function announce({ state, title, reason, hint }) {
  byId('verdict').dataset.state = state;
  byId('icon').setAttribute('href', `#${state}`);
  const [, what, code] = /^(.*?)(?: \[([a-z-]+)\])?$/s.exec(reason) ?? [];
  set(byId('state'), title);
  set(byId('reason-text'), what);
  set(byId('reason-code'), code ?? '');
  byId('hint').hidden = !hint;
  set(byId('hint-text'), hint ?? '');
  document.title = `${title} – waljet`;
  // Said aloud only when it changes, not with every number in it.
  const words = `${title}. ${reason}`.replace(/[\d.:]+/g, '');
  if (said !== words) set(byId('say'), `${title}. ${reason}`);
  said = words;
}
