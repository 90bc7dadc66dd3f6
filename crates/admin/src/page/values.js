// Values as people read them.

const count = new Intl.NumberFormat('en');
const isMissing = (value) => value === null || value === undefined;

export const number = (value) => (isMissing(value) ? '–' : count.format(value));
export const rate = (value) => `${value < 10 ? Math.round(value * 10) / 10 : count.format(Math.round(value))}/s`;

export function bytes(value) {
  if (isMissing(value)) return '–';
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  const step = Math.min(units.length - 1, Math.max(0, Math.floor(Math.log2(Math.max(1, value)) / 10)));
  const shown = value / 1024 ** step;
  return `${Number.isInteger(shown) ? shown : shown.toFixed(1)} ${units[step]}`;
}

/** Writes a time as the program does in the texts that the page shows, such as 1m17s. */
export function duration(seconds) {
  if (isMissing(seconds)) return '–';
  if (seconds < 10) return `${Math.floor(seconds * 10) / 10}s`;
  const parts = [seconds / 86400, (seconds / 3600) % 24, (seconds / 60) % 60, seconds % 60].map(Math.floor);
  return parts.map((part, index) => (part ? part + 'dhms'[index] : '')).join('');
}

/** All times are in UTC, because those within the program's messages are. */
export const clockTime = (date) => `${date.toISOString().slice(-13, -5)} UTC`;
const day = (date) => date.toISOString().split('T')[0];
export const dated = (date) => `${day(date)} ${clockTime(date)}`;

/** Writes a time such as 2026-12-17T06:40:18Z, with its day where that is not today. */
export function timed(text) {
  const date = new Date(text);
  if (Number.isNaN(date.getTime())) return text;
  return day(date) === day(new Date()) ? clockTime(date) : dated(date);
}

/** Bytes between two positions such as 0/16B3748. */
export function between(from, to) {
  const [a, b] = [from, to].map((lsn) => {
    const [high, low] = lsn.split('/').map((half) => BigInt(`0x${half}`));
    return (high << 32n) + low;
  });
  return b > a ? Number(b - a) : 0;
}

/** Control characters but tab and line feed, and those that change lines or the direction of writing. */
const ACTING = /[\0-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]/g;

/** Writes a text of users so that it shows all that it has, and cannot reorder the text around it. */
export const plain = (text) => text.replace(ACTING, (character) => `\\u{${character.charCodeAt(0).toString(16)}}`);

/** Replaces only the characters of a text node that differ, so that the others stay selected. */
export function rewrite(node, text) {
  const old = node.data;
  if (old === text) return;
  const shorter = Math.min(old.length, text.length);
  let [start, end] = [0, 0];
  while (start < shorter && old[start] === text[start]) start += 1;
  while (start + end < shorter && old.at(-1 - end) === text.at(-1 - end)) end += 1;
  node.replaceData(start, old.length - start - end, text.slice(start, text.length - end));
}

/** Sets the text of an element that has no other content. */
export function set(element, text) {
  const shown = plain(text ?? '');
  if (shown && element.firstChild) rewrite(element.firstChild, shown);
  else element.textContent = shown;
}

let commandFlags = '';

/**
 * Sets the flags that select this installation, each after a space.
 * @param {string} flags
 */
export function setCommandFlags(flags) {
  commandFlags = flags;
}

/**
 * Writes a command of waljet for this installation.
 * @param {string} words
 */
export const command = (words) => `waljet ${words}${commandFlags}`;
