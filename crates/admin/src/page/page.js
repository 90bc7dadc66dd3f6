// @ts-check
// The status page of every process: connects the views to the state and to the address, and starts reading.

import { addView, amend, follow } from './address.js';
import { act, actionButton, skipToken } from './ask.js';
import { consumers } from './consumers.js';
import { connectLetters } from './dead-letters.js';
import { byId, fill, input } from './dom.js';
import { connectEvent } from './event.js';
import { problems } from './problems.js';
import { readers } from './readers.js';
import { relay } from './relay.js';
import { connectSearch } from './search.js';
import { draw, onChange, overview, refresh, status } from './state.js';
import { targets } from './targets.js';
import { connectTimers } from './timers.js';
import { clockTime, duration, set, setCommandFlags } from './values.js';
import { announce, judge, pausedBy } from './verdict.js';
import { way } from './way.js';

/** @import { Status } from './types.d.ts' */

const PAUSE = {
  title: 'Pause the relay?',
  what:
    'The relay finishes the events in flight, then stops publishing. New events wait in PostgreSQL until you resume, ' +
    'so watch its disk space. A restart ends the pause.',
  verb: 'Pause',
  reason: 'optional',
  path: 'actions/pause',
  body: {},
};
const RESUME = {
  title: 'Resume the relay?',
  what: 'The relay continues from where it stopped.',
  verb: 'Resume',
  path: 'actions/resume',
  body: {},
};
const OFF = 'This page is read-only. To search for and repair events here, set admin.token_file and restart.';

let answeredAt = 0;

function drawHeadline() {
  const { answer, error } = status;
  document.body.classList.toggle('stale', Boolean(error));
  if (error) {
    set(byId('beat'), 'no response');
    const reason = answer
      ? `waljet has not responded for ${duration((Date.now() - answeredAt) / 1000)}. This page shows the last known state.`
      : 'waljet is not responding.';
    announce({ state: 'unknown', title: 'No response', reason });
  } else if (answer) {
    set(byId('beat'), `live, ${clockTime(new Date(answeredAt))}`);
    announce(judge(answer, overview.error ? undefined : overview.answer));
  }
}

function drawProcess() {
  relay(status.answer);
  if (!status.answer) return;
  const { actions, paused, version } = status.answer;
  // Only a relay has this member.
  byId('pause').hidden = !actions || paused === undefined;
  set(byId('pause'), `${(paused ? RESUME : PAUSE).verb} the relay…`);
  set(byId('relay-paused'), paused ? `paused by ${pausedBy(paused)}` : '');
  // Beside any other headline, the button would look like the remedy.
  fill('remedy', actions && paused && !status.error && actionButton('Resume the relay', RESUME));
  set(byId('version'), `waljet ${version}`);
}

function drawParts() {
  const { answer } = overview;
  if (!answer) return;
  if (!answer.needs_token) skipToken();
  setCommandFlags(answer.command_flags);
  set(byId('process'), answer.process);
  set(byId('actions'), answer.actions ? '' : OFF);
  byId('lookup-section').hidden = !answer.actions;
  for (const show of [problems, way, targets, readers]) show(answer);
  consumers(answer, status.answer);
}

/**
 * Keeps the filter of a table in the address.
 * @param {string} key
 * @param {string} name The beginning of the ids of its form and its field.
 * @param {() => unknown} apply
 */
function connectFilter(key, name, apply) {
  const field = input(`${name}-search`);
  addView([key], (address) => {
    const text = address.get(key) ?? '';
    // A link also leads to its table.
    if (field.value !== text && text) byId(key).scrollIntoView();
    field.value = text;
    return apply();
  });
  field.addEventListener('input', () => amend({ [key]: field.value }));
  byId(`${name}-form`).addEventListener('submit', (submitted) => submitted.preventDefault());
}

const followOverview = () =>
  overview.follow(`overview?${new URLSearchParams({ search: input('target-search').value.trim() })}`, true);

for (const view of [drawHeadline, drawProcess, drawParts]) onChange(view);
byId('pause').addEventListener('click', () => act(status.answer?.paused ? RESUME : PAUSE));
connectSearch();
connectEvent();
connectTimers();
connectLetters();
connectFilter('consumers', 'consumer', draw);
connectFilter('targets', 'target', followOverview);
window.addEventListener('hashchange', () => follow());
document.addEventListener('visibilitychange', () => document.hidden || refresh());
void status.follow(async (get) => {
  /** @type {Status} */
  const answer = await get('status');
  answeredAt = Date.now();
  return answer;
});
// Only the overview says whether the views of a link need the token.
void followOverview().then(() => follow());
