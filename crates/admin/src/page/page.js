// The status page: reads /status again and again and shows the answer, as text and never as markup.

import { ask } from './ask.js';
import { consumers } from './consumers.js';
import { targets } from './targets.js';
import { deadLetters, list } from './dead-letters.js';
import { Plot } from './plot.js';
import { at, between, bytes, clockTime, dated, duration, element, number, rate, set, timed } from './values.js';

/** How much is plotted, in seconds. */
const SPAN = 300;

// --- What the relay is doing ----------------------------------------------------------------------

/** The parts of the relay, as people call what they do. */
const PARTS = {
  source: 'reading',
  sink: 'publishing',
  relay: 'waljet',
  'dead-letters': 'dead letters',
};

/** Says which part of the relay a reason is about: `sink: …` becomes `Publishing: …`. */
function plainly(reason = '') {
  const [, part, what] = /^([a-z-]+): (.*)$/s.exec(reason) ?? [];
  if (!(part in PARTS)) return reason;
  return `${PARTS[part][0].toUpperCase()}${PARTS[part].slice(1)}: ${what}`;
}

/** Says in a word how it is, why, and what to do. */
function verdict(status) {
  const { paused, source, reason, hint, dead_letter_store: { dead = 0, parked = 0 } = {} } = status;
  if (paused) {
    const why = paused.reason ? `: ${paused.reason.replace(/\.$/, '')}` : '';
    const text = `By ${paused.by} since ${timed(paused.at)}${why}.`;
    return { state: 'paused', title: 'Paused', reason: text, more: `${bytes(status.lag_bytes)} of WAL wait until it is resumed.` };
  }
  if (status.ready && dead) {
    const title = `Ready, ${number(dead)} open dead ${dead === 1 ? 'letter' : 'letters'}`;
    const which = dead === 1 ? 'One event cannot be published' : `${number(dead)} events cannot be published`;
    const waiting = parked ? `, and ${number(parked)} later ${parked === 1 ? 'event waits' : 'events wait'} for that` : '';
    const text = `${which}${waiting}. All other events are published.`;
    return { state: 'attention', title, reason: text, hint: 'retry, correct or discard them: waljet dead-letters list' };
  }
  if (status.ready) {
    return { state: 'ready', title: 'Ready', reason: 'Each event is published as soon as it is committed.' };
  }
  if (source?.fault?.code === 'slot-active') {
    const what = 'Another relay publishes the events. This one takes over when that one ends.';
    return { state: 'standby', title: 'Standby', reason: what, more: source.fault.message };
  }
  return { state: 'not-ready', title: 'Not ready', reason: plainly(reason ?? ''), hint };
}

function judge({ state, title, reason, more, hint }) {
  at('verdict').dataset.state = state;
  at('icon').setAttribute('href', `#${state}`);
  set(at('state'), title);
  const [, what, code] = /^(.*?)(?: \[([a-z-]+)\])?$/s.exec([reason, more].filter(Boolean).join(' '));
  set(at('reason-text'), what);
  set(at('reason-code'), code ?? '');
  at('hint').hidden = !hint;
  set(at('hint-text'), hint ?? '');
  document.title = `${title} – waljet`;
  // Said aloud only when it changes, not with every number in it.
  const said = `${title}. ${reason}`.replace(/[\d.:]+/g, '');
  if (judge.said !== said) set(at('say'), `${title}. ${reason}`);
  judge.said = said;
}

/** Writes names and values into a list, anew only where something changed. */
function facts(list, rows) {
  const shown = rows.filter(Boolean);
  if (list.children.length !== shown.length) {
    list.replaceChildren(
      ...shown.map(() => {
        const row = element('div');
        row.append(element('dt'), element('dd'), element('dd'));
        return row;
      }),
    );
  }
  shown.forEach(([name, value, more], index) => {
    const [term, text, further] = list.children[index].children;
    set(term, name);
    set(text, String(value));
    set(further, more ?? '');
  });
}

/** What the source or the sink is doing, in a word or two. */
function doing(end) {
  if (end.fault) return `failing for ${duration(end.fault.seconds)}`;
  return end.state === 'open' ? 'connected' : end.state ?? '';
}

function ends(status) {
  const { source = {}, sink = {}, window = {}, postgres = {}, nats = {}, events = {}, checkpoint = {} } = status;
  const { slot } = postgres;
  set(at('slot'), slot?.database ? `${slot.database}, slot ${slot.name}` : `PostgreSQL${status.polling ? ', polled' : ''}`);
  set(at('stream'), nats.stream ?? 'NATS');
  set(at('source-state'), doing(source));
  set(at('sink-state'), doing(sink));
  // The server's end is looked up once a second; what was received may be past that.
  const [end] = [postgres.wal_end, source.received_lsn].filter(Boolean).sort((a, b) => (between(a, b) ? 1 : -1));
  const behind = (lsn) => (lsn && end ? `${bytes(between(lsn, end))} behind` : '');
  const kept = checkpoint.fault ? 'not stored' : checkpoint.store && `in ${checkpoint.store}`;
  const limit = slot?.safe_wal_size ? `${bytes(slot.safe_wal_size)} left` : 'no limit';
  facts(at('source'), [
    ['WAL ends at', end ?? '–'],
    ['Received', source.received_lsn ?? '–', behind(source.received_lsn)],
    ['Confirmed', source.confirmed_lsn ?? '–', behind(source.confirmed_lsn)],
    ['Checkpoint', checkpoint.confirmed_lsn ?? '–', kept],
    status.polling ? ['WAL kept', 'none', 'no slot'] : ['WAL kept', bytes(slot?.retained_bytes), slot && limit],
    ['Server', postgres.server_version ?? '–'],
  ]);
  facts(at('window'), [
    ['Events', number(window.events), window.max_events && `limit ${number(window.max_events)}`],
    ['Bytes', bytes(window.bytes), window.max_bytes && `limit ${bytes(window.max_bytes)}`],
    ['Oldest unacknowledged', window.events ? duration(window.oldest_unacked_seconds) : '–'],
    ['Stored since start', number(events.stored)],
    ['Already stored', number((events.duplicate ?? 0) + (events.skipped ?? 0))],
    ['Up for', status.started_at ? duration(Math.max(0, clock.relay - new Date(status.started_at) / 1000)) : '–'],
  ]);
  facts(at('sink'), [
    ['Last sequence', number(sink.last_sequence)],
    ['Publisher mode', sink.mode ?? '–'],
    ['Replicas', number(nats.replicas), nats.replicas > 1 && nats.leader ? `leader ${nats.leader.slice(0, 24)}` : ''],
    ['Duplicate window', duration(nats.duplicate_window_seconds)],
    ['Server', nats.server_version ?? '–'],
  ]);
}

// --- The last minutes -----------------------------------------------------------------------------

const samples = new Map();
const powers = (first, factor) => Array.from({ length: 24 }, (_, step) => first * factor ** step);
const tens = powers(10, 10).flatMap((power) => [power, 2 * power, 5 * power]);
const times = [1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, ...powers(3600, 2)];
const plots = {
  rate: new Plot(at('rate'), { scales: tens, format: rate }),
  bytes: new Plot(at('lag-bytes'), { scales: powers(65536, 4), format: bytes }),
  seconds: new Plot(at('lag-seconds'), { scales: times, format: duration }),
};

/** Keeps what the relay remembers: it forgets all when it ends, the page does not. Returns the time of the last sample. */
function remember({ unix_seconds: seconds = [], events, lag_bytes: lagBytes, lag_seconds: lagSeconds } = {}) {
  seconds.forEach((second, index) => {
    samples.set(second, { events: events[index], bytes: lagBytes[index], seconds: lagSeconds[index] });
  });
  return seconds.at(-1);
}

/** After so many seconds without a sample there is a gap: nobody answered. */
const GAP = 8;

function draw(now) {
  for (const second of samples.keys()) {
    // What lies ahead was remembered before the relay's clock was set back.
    if (second < now - SPAN - GAP || second > now + GAP) samples.delete(second);
  }
  const points = { rate: [], bytes: [], seconds: [] };
  let last;
  const end = (next) => {
    if (last && next - last.second > GAP) for (const line of Object.values(points)) line.push([last.second + 1, null]);
  };
  for (const second of [...samples.keys()].sort((a, b) => a - b)) {
    const { events, bytes, seconds } = samples.get(second);
    end(second);
    if (last && second - last.second <= GAP) {
      // Another process counts from 0.
      const more = events >= last.events ? (events - last.events) / (second - last.second) : null;
      points.rate.push([second, more]);
    }
    points.bytes.push([second, bytes]);
    points.seconds.push([second, seconds]);
    last = { second, events };
  }
  end(now);
  for (const [name, plot] of Object.entries(plots)) plot.draw(points[name], now - SPAN, now);
}

function changes(list = []) {
  const key = JSON.stringify(list);
  if (changes.shown === key) return;
  changes.shown = key;
  const rows = list.map(({ at: when, first_at: first, times, part, code, what }) => {
    const row = element('tr', undefined, code ? 'fault' : undefined);
    const time = element('time', timed(when));
    time.dateTime = when;
    time.title = dated(new Date(when));
    const cells = ['td', 'td', 'td'].map((name) => element(name));
    cells[0].append(time);
    cells[1].textContent = PARTS[part] ?? part.replace('-', ' ');
    cells[2].textContent = what;
    if (code) cells[2].append(' ', element('code', code));
    if (times > 1) cells[2].append(' ', element('small', `${number(times)} × since ${timed(first)}`));
    row.append(...cells);
    return row;
  });
  at('changes').replaceChildren(...rows);
}

// --- What people do -------------------------------------------------------------------------------

const PAUSE = {
  title: 'Pause the relay?',
  what:
    'It publishes what is in flight, and no further events. PostgreSQL keeps the WAL until the relay is resumed: watch ' +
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
const OFF =
  'This page only shows. To pause the relay, or to retry and discard dead letters here, set admin.token_file and start ' +
  'the relay again.';
let next = PAUSE;

async function press() {
  await ask(next);
  await look();
}

function acts({ paused, actions }) {
  next = paused ? RESUME : PAUSE;
  at('pause').hidden = !actions;
  set(at('pause'), `${next.verb}…`);
  set(at('actions'), actions ? '' : OFF);
}

// --- Again and again ------------------------------------------------------------------------------

/** The relay's time at its last sample, and when that was seen: its clock may be another one than this machine's. */
let clock = { relay: Date.now() / 1000, page: performance.now() };
let answered;

function show(status) {
  answered = performance.now();
  const last = remember(status.samples);
  if (last && last !== clock.relay) clock = { relay: last, page: answered };
  judge(verdict(status));
  ends(status);
  acts(status);
  deadLetters(status.dead_letter_store, status.actions);
  consumers(status);
  targets(status);
  changes(status.changes);
  set(at('version'), status.version ? `waljet ${status.version}` : '');
  set(at('beat'), `live, ${clockTime(new Date())}`);
}

function miss() {
  const passed = answered && `The relay has not answered for ${duration((performance.now() - answered) / 1000)}`;
  const reason = passed ? `${passed}. What follows is how it was.` : 'The relay does not answer.';
  judge({ state: 'unknown', title: 'No answer', reason });
  set(at('beat'), 'no answer');
}

async function look() {
  const get = async () => {
    const response = await fetch('status', { signal: AbortSignal.timeout(5000) });
    return response.ok ? response.json() : undefined;
  };
  const status = await get().catch(() => undefined);
  document.body.classList.toggle('stale', !status);
  if (status) show(status);
  else miss();
  draw(clock.relay + (performance.now() - clock.page) / 1000);
}

async function forever() {
  try {
    await look();
  } finally {
    // Nobody looks at a page in the background.
    setTimeout(forever, document.hidden ? 10_000 : 1000);
  }
}

at('pause').addEventListener('click', press);
at('open-letters').addEventListener('click', list);
document.addEventListener('visibilitychange', () => document.hidden || look());
forever();
