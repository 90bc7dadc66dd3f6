// The details of the relay, if this process has one: plots, recent changes, positions and limits.

import { byId, fill, tag } from './dom.js';
import { BYTES, Plot, RATE, SPAN, TIME } from './plot.js';
import { between, bytes, dated, duration, number, set, timed } from './values.js';

/** The parts of the relay, as people call what they do. */
export const PARTS = {
  source: 'reading',
  sink: 'publishing',
  relay: 'waljet',
  'dead-letters': 'dead letters',
};

/** Writes names and values into a list. */
function facts(id, rows) {
  const fact = ([name, value, more]) =>
    tag('div', { 'data-key': name }, tag('dt', {}, name), tag('dd', {}, String(value)), tag('dd', {}, more));
  fill(id, ...rows.filter(Boolean).map(fact));
}

/** What the source or the sink is doing, in a word or two. */
function doing(end) {
  if (end.fault) return `failing for ${duration(end.fault.seconds)}`;
  return end.state === 'open' ? 'connected' : end.state ?? '';
}

function ends(status) {
  const { source = {}, sink = {}, window = {}, postgres = {}, nats = {}, events = {}, checkpoint = {} } = status;
  const { slot } = postgres;
  set(byId('source-state'), doing(source));
  set(byId('sink-state'), doing(sink));
  // The server's end is looked up once a second; what was received may be past that.
  const [end] = [postgres.wal_end, source.received_lsn].filter(Boolean).sort((a, b) => (between(a, b) ? 1 : -1));
  const behind = (lsn) => (lsn && end && !status.polling ? `${bytes(between(lsn, end))} behind` : '');
  const kept = checkpoint.fault ? 'not stored' : checkpoint.store && `in ${checkpoint.store}`;
  const limit = slot?.safe_wal_size ? `${bytes(slot.safe_wal_size)} left` : 'no limit';
  facts('source', [
    ['WAL ends at', end ?? '–'],
    ['Received', source.received_lsn ?? '–', behind(source.received_lsn)],
    ['Confirmed', source.confirmed_lsn ?? '–', behind(source.confirmed_lsn)],
    ['Checkpoint', checkpoint.confirmed_lsn ?? '–', kept],
    !status.polling && ['WAL kept', bytes(slot?.retained_bytes), slot && limit],
    ['Server', postgres.server_version ?? '–'],
  ]);
  facts('window', [
    ['Events', number(window.events), window.max_events && `limit ${number(window.max_events)}`],
    ['Bytes', bytes(window.bytes), window.max_bytes && `limit ${bytes(window.max_bytes)}`],
    ['Oldest unacknowledged', window.events ? duration(window.oldest_unacked_seconds) : '–'],
    ['Stored since start', number(events.stored)],
    ['Already stored', number((events.duplicate ?? 0) + (events.skipped ?? 0))],
    ['Up for', status.started_at ? duration(Math.max(0, clock.relay - new Date(status.started_at) / 1000)) : '–'],
  ]);
  facts('sink', [
    ['Last sequence', number(sink.last_sequence)],
    ['Publisher mode', sink.mode ?? '–'],
    ['Replicas', number(nats.replicas), nats.replicas > 1 && nats.leader ? `leader ${nats.leader.slice(0, 24)}` : ''],
    ['Duplicate window', duration(nats.duplicate_window_seconds)],
    ['Server', nats.server_version ?? '–'],
  ]);
}

// --- The last minutes -----------------------------------------------------------------------------

const samples = new Map();
const plots = {
  rate: new Plot(byId('rate'), RATE),
  bytes: new Plot(byId('lag-bytes'), BYTES),
  seconds: new Plot(byId('lag-seconds'), TIME),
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
  const rows = list.map(({ at: when, first_at: first, times, part, code, what }) => {
    const time = tag('time', { datetime: when, title: dated(new Date(when)) }, timed(when));
    const text = tag('td', {}, what);
    if (code) text.append(' ', tag('code', {}, code));
    if (times > 1) text.append(' ', tag('small', {}, `${number(times)} × since ${timed(first)}`));
    const where = PARTS[part] ?? part.replace('-', ' ');
    const attributes = { class: code ? 'fault' : '', 'data-key': `${first ?? when} ${part} ${code}` };
    return tag('tr', attributes, tag('td', {}, time), tag('td', {}, where), text);
  });
  fill('changes', ...rows);
}

/** The relay's time at its last sample, and when that was seen: its clock may be another one than this machine's. */
let clock = { relay: Date.now() / 1000, page: performance.now() };

/** Shows the last status. The plots move on also while there is no newer one. */
export function relay(status) {
  if (status) {
    byId('relay').hidden = !status.samples;
    if (status.polling) for (const word of document.querySelectorAll('.without-polling')) word.remove();
    const last = remember(status.samples);
    if (last && last !== clock.relay) clock = { relay: last, page: performance.now() };
    ends(status);
    changes(status.changes);
  }
  draw(clock.relay + (performance.now() - clock.page) / 1000);
}
