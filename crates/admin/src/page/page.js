// @ts-check
// The status page of every process: reads /status and /overview again and again, and shows the answers.

import { ask, skipToken } from './ask.js';
import { consumers } from './consumers.js';
import { byId, input } from './dom.js';
import { readers } from './readers.js';
import { relay } from './relay.js';
import { connectSearch } from './search.js';
import { targets } from './targets.js';
import { clockTime, duration, set } from './values.js';
import { announce, judge } from './verdict.js';
import { way } from './way.js';

/** @import { Overview, Status } from './types.d.ts' */

const PAUSE = {
  title: 'Pause the relay?',
  what:
    'It publishes what is in flight, and no further events. They wait in PostgreSQL until the relay is resumed: watch ' +
    'its disk. A restart ends the pause.',
  verb: 'Pause',
  reason: 'optional',
  path: 'actions/pause',
  body: {},
};
const RESUME = {
  title: 'Resume the relay?',
  what: 'It continues where it stopped.',
  verb: 'Resume',
  path: 'actions/resume',
  body: {},
};
const OFF = 'This page only shows. To find events and to repair them here, set admin.token_file and restart.';

/** @type {Status | undefined} */
let status;
/** @type {Overview | undefined} */
let overview;
let answeredAt = 0;

/** @param {string} path */
async function get(path) {
  try {
    const response = await fetch(path, { signal: AbortSignal.timeout(8000) });
    return response.ok ? await response.json() : undefined;
  } catch {
    return undefined;
  }
}

function headline() {
  document.body.classList.toggle('stale', !status);
  set(byId('beat'), status ? `live, ${clockTime(new Date())}` : 'no answer');
  if (status) return announce(judge(status, overview));
  const silence = duration((performance.now() - answeredAt) / 1000);
  const reason = answeredAt
    ? `waljet has not answered for ${silence}. What follows is how it was.`
    : 'waljet does not answer.';
  return announce({ state: 'unknown', title: 'No answer', reason });
}

async function readStatus() {
  status = await get('status');
  relay(status);
  if (status) {
    answeredAt = performance.now();
    // Only a relay has this member.
    byId('pause').hidden = !status.actions || status.paused === undefined;
    set(byId('pause'), `${(status.paused ? RESUME : PAUSE).verb} the relay…`);
    set(byId('version'), `waljet ${status.version}`);
  }
  headline();
}

async function readOverview() {
  const search = input('target-search').value.trim();
  const read = await get(`overview?${new URLSearchParams({ search })}`);
  // The answer to an earlier search may come late.
  if (search !== input('target-search').value.trim()) return;
  overview = read;
  if (overview) {
    if (!overview.needs_token) skipToken();
    set(byId('process'), overview.process);
    set(byId('actions'), overview.actions ? '' : OFF);
    byId('lookup-section').hidden = !overview.actions;
    for (const show of [way, consumers, targets, readers]) show(overview);
  }
  if (answeredAt) headline();
}

/** @param {() => Promise<void>} read */
async function forever(read) {
  try {
    await read();
  } finally {
    // Nobody looks at a page in the background.
    setTimeout(forever, document.hidden ? 10_000 : 1000, read);
  }
}

byId('pause').addEventListener('click', async () => {
  await ask(status?.paused ? RESUME : PAUSE);
  await readStatus();
});
connectSearch();
byId('target-form').addEventListener('submit', (submitted) => {
  submitted.preventDefault();
  void readOverview();
});
document.addEventListener('visibilitychange', () => document.hidden || Promise.all([readStatus(), readOverview()]));
// Apart, since the overview may wait for a server.
void forever(readStatus);
void forever(readOverview);
