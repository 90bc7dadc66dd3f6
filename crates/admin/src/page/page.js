// @ts-check
// The status page of every process: reads /status and /overview again and again, and shows the answers.

import { addView, amend, follow } from './address.js';
import { ask, skipToken } from './ask.js';
import { consumers } from './consumers.js';
import { connectLetters } from './dead-letters.js';
import { byId, input } from './dom.js';
import { problems } from './problems.js';
import { readers } from './readers.js';
import { relay } from './relay.js';
import { connectSearch } from './search.js';
import { targets } from './targets.js';
import { connectTimers } from './timers.js';
import { clockTime, duration, set, setCommandFlags } from './values.js';
import { announce, judge } from './verdict.js';
import { way } from './way.js';

/** @import { Overview, Status } from './types.d.ts' */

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
/** A route is asked each second. If its answer has more characters than this, it is asked less often. */
const CHARACTERS_A_SECOND = 200_000;
const LONGEST_PAUSE = 5000;

/** @type {Status | undefined} */
let status;
/** @type {Overview | undefined} */
let overview;
let answeredAt = 0;
/** The length of the last answer from each route. */
const sizes = { status: 0, overview: 0 };

/** @param {keyof typeof sizes} route */
async function get(route, query = '') {
  try {
    const response = await fetch(route + query, { signal: AbortSignal.timeout(8000) });
    const text = await response.text();
    sizes[route] = text.length;
    return response.ok ? JSON.parse(text) : undefined;
  } catch {
    return undefined;
  }
}

function headline() {
  document.body.classList.toggle('stale', !status);
  set(byId('beat'), status ? `live, ${clockTime(new Date())}` : 'no response');
  if (status) return announce(judge(status, overview));
  const silence = duration((performance.now() - answeredAt) / 1000);
  const reason = answeredAt
    ? `waljet has not responded for ${silence}. This page shows the last known state.`
    : 'waljet is not responding.';
  return announce({ state: 'unknown', title: 'No response', reason });
}

async function readStatus() {
  status = await get('status');
  relay(status);
  if (status) {
    answeredAt = performance.now();
    // Only a relay has this member.
    byId('pause').hidden = !status.actions || status.paused === undefined;
    set(byId('pause'), `${(status.paused ? RESUME : PAUSE).verb} the relay…`);
    // Beside any other headline, the button would look like the remedy.
    const place = byId(status.paused ? 'verdict' : 'relay-head');
    if (byId('pause').parentElement !== place) place.append(byId('pause'));
    set(byId('version'), `waljet ${status.version}`);
  }
  headline();
}

async function readOverview() {
  const search = input('target-search').value.trim();
  const read = await get('overview', `?${new URLSearchParams({ search })}`);
  // The answer to an earlier search may come late.
  if (search !== input('target-search').value.trim()) return;
  overview = read;
  if (overview) {
    if (!overview.needs_token) skipToken();
    setCommandFlags(overview.command_flags);
    set(byId('process'), overview.process);
    set(byId('actions'), overview.actions ? '' : OFF);
    byId('lookup-section').hidden = !overview.actions;
    for (const show of [problems, way, targets, readers]) show(overview);
    consumers(overview, status);
  }
  if (answeredAt) headline();
}

/**
 * @param {keyof typeof sizes} route
 * @param {() => Promise<void>} read
 */
async function forever(route, read) {
  try {
    await read();
  } finally {
    const pause = Math.min(LONGEST_PAUSE, 1000 * Math.max(1, sizes[route] / CHARACTERS_A_SECOND));
    // Nobody looks at a page in the background.
    setTimeout(forever, document.hidden ? 10_000 : pause, route, read);
  }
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

byId('pause').addEventListener('click', async () => {
  await ask(status?.paused ? RESUME : PAUSE);
  await readStatus();
});
connectSearch();
connectTimers();
connectLetters();
connectFilter('consumers', 'consumer', () => overview && consumers(overview, status));
connectFilter('targets', 'target', readOverview);
window.addEventListener('hashchange', () => follow());
document.addEventListener('visibilitychange', () => document.hidden || Promise.all([readStatus(), readOverview()]));
// Apart, since the overview may wait for a server.
void forever('status', readStatus);
// Only the overview says whether the views of a link need the token.
void forever('overview', readOverview).then(() => follow());
