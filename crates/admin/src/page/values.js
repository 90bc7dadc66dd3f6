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

export function duration(seconds) {
  if (isMissing(seconds)) return '–';
  if (seconds < 9.95) return `${Math.round(seconds * 10) / 10} s`;
  const whole = Math.round(seconds);
  const [minutes, hours, days] = [60, 3600, 86400].map((unit) => Math.floor(whole / unit));
  const both = (one, other, unit) => (other ? `${one} ${other} ${unit}` : one);
  if (minutes < 1) return `${whole} s`;
  if (hours < 1) return both(`${minutes} min`, whole % 60, 's');
  return days < 1 ? both(`${hours} h`, minutes % 60, 'min') : both(`${days} d`, hours % 24, 'h');
}

export const clockTime = (date) => date.toLocaleTimeString([], { hourCycle: 'h23' });
export const dated = (date) => `${date.toLocaleDateString([], { dateStyle: 'medium' })}, ${clockTime(date)}`;

/** Writes a time such as 2026-12-17T06:40:18Z, with its day where that is not today. */
export function timed(text) {
  const date = new Date(text);
  return date.toDateString() === new Date().toDateString() ? clockTime(date) : dated(date);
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

/** Sets a text where it is another one: what does not change is left alone, and can be selected. */
export function set(element, text) {
  const shown = plain(text ?? '');
  if (element.textContent !== shown) element.textContent = shown;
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
