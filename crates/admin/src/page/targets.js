// @ts-check
// The targets of webhooks: failing targets first, or those that match a search.

import { actionButton } from './ask.js';
import { showLetters } from './dead-letters.js';
import { button, byId, fill, input, table, tag, wrong } from './dom.js';
import { number, set, timed } from './values.js';

/** @import { Overview, Target } from './types.d.ts' */

const COLUMNS = ['Name', 'Tenant', 'State', 'Delivered', 'Waiting', 'Dead letters', 'Last failure', ''];
const CAUSES = { gone: 'paused: it responded with 410', outage: 'paused: it failed for too long' };
const PAUSE = {
  verb: 'Pause',
  what: 'Its webhooks are held until you resume it.',
  reason: 'optional',
  path: 'actions/pause',
};
const RESUME = { verb: 'Resume', what: 'Its waiting events are sent now, in order.', path: 'actions/resume' };
/** The same request, for a target that fails and is not paused. */
const TRY_NOW = { ...RESUME, verb: 'Retry now' };

/** @param {Overview} overview */
export function targets({ webhooks, problems, actions }) {
  byId('targets').hidden = !webhooks;
  if (!webhooks) return;
  const { owner, target_count: count, targets: shown } = webhooks;
  set(byId('target-owner'), owner ? `sent by ${owner}` : 'no deliverer runs');
  const troubled = new Set(problems.filter(({ part }) => part === 'target').map(({ name }) => name));
  const rows = shown.map((target) => row(target, stateOf(target, Boolean(owner), troubled.has(target.name)), actions));
  fill('target-table', table(COLUMNS, rows));
  const which = input('target-search').value ? 'that match' : 'failing targets first';
  const note = count > shown.length ? `${number(shown.length)} of ${number(count)} targets, ${which}.` : '';
  set(
    byId('target-note'),
    count ? note : 'There is no target yet: INSERT INTO waljet.target (name, url, tenant_id) VALUES (…)',
  );
}

/**
 * In the database, `healthy` only says that the last request to the endpoint has not failed. Events may be stuck anyway.
 * @param {Target} target
 * @param {boolean} hasDeliverer
 * @param {boolean} hasProblem
 */
function stateOf(target, hasDeliverer, hasProblem) {
  if (target.paused && target.pause_cause) return CAUSES[target.pause_cause];
  if (target.state !== 'healthy') return target.state;
  if (target.dead_letters) return 'dead letters';
  if (!hasDeliverer) return 'no deliverer';
  if (isRetrying(target)) return 'retrying';
  return hasProblem ? 'needs attention' : 'healthy';
}

/** @param {Target} target */
const isRetrying = ({ waiting, waiting_since: since, last_failure_at: failedAt }) =>
  waiting > 0 && Date.parse(failedAt ?? '') >= Date.parse(since ?? '');

/**
 * @param {Target} target
 * @param {string} state
 * @param {boolean} actions
 */
function row(target, state, actions) {
  const { name, pause_note: note, dead_letters: dead } = target;
  const failure = target.last_status ? `status ${target.last_status}` : target.last_reason;
  const isFailing = target.state !== 'healthy' || isRetrying(target);
  const changes = target.paused ? [RESUME] : isFailing ? [TRY_NOW, PAUSE] : [PAUSE];
  const buttons = changes.map((action) => change(action, name));
  if (dead || target.waiting) {
    buttons.unshift(
      button('Events…', `Show the failed events of ${name}`, () => showLetters({ part: 'target', name })),
    );
  }
  return [
    [name, tag('small', {}, target.host)],
    target.tenant_id ?? (target.all_tenants ? 'all' : 'none'),
    [state === 'healthy' ? state : wrong(state), note && tag('small', {}, `by ${note}`)],
    number(target.delivered),
    number(target.waiting),
    dead ? wrong(number(dead)) : '0',
    failure ? [failure, tag('small', {}, timed(target.last_failure_at))] : '–',
    actions && buttons,
  ];
}

/**
 * @param {typeof RESUME} action
 * @param {string} name
 */
const change = (action, name) =>
  actionButton(`${action.verb}${action === TRY_NOW ? ':' : ''} target ${name}`, { ...action, body: { target: name } });

/**
 * @param {string} name
 * @param {boolean} isPaused If not, it is only failing.
 */
export const resumeTarget = (name, isPaused = true) => change(isPaused ? RESUME : TRY_NOW, name);
