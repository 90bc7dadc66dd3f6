// @ts-check
// The targets of webhooks: failing targets first, or those that match a search.

import { actionButton } from './ask.js';
import { showLetters } from './dead-letters.js';
import { button, byId, fill, input, table, tag, wrong } from './dom.js';
import { number, set, timed } from './values.js';

/** @import { Overview, Target } from './types.d.ts' */

const COLUMNS = ['Name', 'Tenant', 'State', 'Delivered', 'Waiting', 'Dead letters', 'Last failure', ''];
const CAUSES = { gone: 'paused: it responded with 410', outage: 'paused: it failed for too long' };
const PAUSE = { verb: 'Pause', what: 'Its webhooks are held until you resume it.', path: 'actions/pause' };
const RESUME = { verb: 'Resume', what: 'Its waiting events are sent now, in order.', path: 'actions/resume' };
/** The same request, for a target that fails and is not paused. */
const TRY_NOW = { ...RESUME, verb: 'Retry now' };

/** @param {Overview} overview */
export function targets({ webhooks, actions }) {
  byId('targets').hidden = !webhooks;
  if (!webhooks) return;
  const { owner, target_count: count, targets: shown } = webhooks;
  set(byId('target-owner'), owner ? `sent by ${owner}` : 'no deliverer runs');
  fill(
    'target-table',
    table(
      COLUMNS,
      shown.map((target) => row(target, actions)),
    ),
  );
  const which = input('target-search').value ? 'that match' : 'failing targets first';
  const note = count > shown.length ? `${number(shown.length)} of ${number(count)} targets, ${which}.` : '';
  set(byId('target-note'), count ? note : 'There is no target yet: INSERT INTO waljet.target (name, url) VALUES (…)');
}

/**
 * @param {Target} target
 * @param {boolean} actions
 */
function row(target, actions) {
  const { name, state, pause_cause: cause, dead_letters: dead } = target;
  const failure = target.last_status ? `status ${target.last_status}` : target.last_reason;
  const changes = target.paused ? [RESUME] : state === 'healthy' ? [PAUSE] : [TRY_NOW, PAUSE];
  const buttons = changes.map((action) => change(action, name));
  if (dead || target.waiting) {
    buttons.unshift(
      button('Events…', `Show the failed events of ${name}`, () => showLetters({ part: 'target', name })),
    );
  }
  return [
    [name, tag('small', {}, target.host)],
    target.tenant_id ?? 'all',
    state === 'healthy' ? state : wrong(cause ? CAUSES[cause] : state),
    number(target.delivered),
    number(target.waiting),
    dead ? wrong(number(dead)) : '0',
    failure ? [failure, tag('small', {}, timed(target.last_failure_at))] : '–',
    actions && buttons,
  ];
}

/**
 * @param {typeof PAUSE} action
 * @param {string} name
 * @param {() => unknown} [then]
 */
function change(action, name, then) {
  return actionButton(
    `${action.verb}${action === TRY_NOW ? ':' : ''} target ${name}`,
    { ...action, body: { target: name } },
    then,
  );
}

/**
 * @param {string} name
 * @param {() => unknown} then
 */
export const resumeTarget = (name, then) => change(RESUME, name, then);
