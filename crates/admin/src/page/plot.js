// A small plot of the last minutes: one line over time, read by pointing at it.

import { bytes, clockTime, duration, rate, set } from './values.js';

/** How much is plotted, in seconds. */
export const SPAN = 300;

const powers = (first, factor) => Array.from({ length: 24 }, (_, step) => first * factor ** step);

/** The kinds of values that are plotted. */
export const RATE = { scales: powers(10, 10).flatMap((power) => [power, 2 * power, 5 * power]), format: rate };
export const BYTES = { scales: powers(65536, 4), format: bytes };
export const TIME = { scales: [1, 2, 5, 10, 30, 60, 120, 300, 600, 1800, ...powers(3600, 2)], format: duration };

const SVG = 'http://www.w3.org/2000/svg';
const WIDTH = 300;
const HEIGHT = 60;

/** Makes an element of SVG. */
function shape(name, attributes) {
  const element = document.createElementNS(SVG, name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  return element;
}

export class Plot {
  /**
   * Plots into a figure. `scales` are the values that a scale may end at, the first so high that noise stays small.
   * `format` writes a value.
   */
  constructor(figure, { scales, format }) {
    Object.assign(this, { scales, format, points: [], from: 0, to: 1 });
    this.output = figure.querySelector('figcaption b');
    this.name = figure.querySelector('figcaption span').textContent;
    this.svg = shape('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', role: 'img' });
    this.area = shape('path', { class: 'area' });
    this.line = shape('path', { class: 'line' });
    this.cursor = shape('path', { class: 'cursor' });
    this.svg.append(this.area, this.line, this.cursor);
    const label = (type) => {
      const made = document.createElement('p');
      made.className = type;
      made.setAttribute('aria-hidden', 'true');
      return made;
    };
    [this.top, this.when] = [label('top'), label('when')];
    figure.append(this.top, this.svg, this.when);
    this.svg.addEventListener('pointermove', (event) => {
      const box = this.svg.getBoundingClientRect();
      this.pointed = (event.clientX - box.left) / box.width;
      this.tell();
    });
    this.svg.addEventListener('pointerleave', () => {
      this.pointed = undefined;
      this.tell();
    });
  }

  /** Draws points of `[second, value]` between two times. A value of `null` is a gap. */
  draw(points, from, to) {
    Object.assign(this, { points, from, to });
    const values = points.map(([, value]) => value ?? 0);
    const highest = Math.max(0, ...values);
    this.most = this.scales.find((scale) => scale >= highest) ?? highest;
    const x = (second) => (((second - from) / (to - from)) * WIDTH).toFixed(1);
    const y = (value) => (HEIGHT - 1 - (value / this.most) * (HEIGHT - 3)).toFixed(1);
    let line = '';
    let area = '';
    let begun = null;
    let last = null;
    const close = () => {
      if (begun !== null) area += `V${HEIGHT}H${begun}Z`;
      begun = null;
    };
    for (const [second, value] of points) {
      if (value === null) {
        close();
        continue;
      }
      const place = `${x(second)} ${y(value)}`;
      line += (begun === null ? 'M' : 'L') + place;
      area += (begun === null ? 'M' : 'L') + place;
      begun ??= x(second);
      last = value;
    }
    close();
    this.line.setAttribute('d', line);
    this.area.setAttribute('d', area);
    this.now = points.length && points.at(-1)[1] !== null ? last : null;
    this.svg.setAttribute('aria-label', `${this.name}: at most ${this.format(highest)} in the last five minutes`);
    this.tell();
  }

  /** Writes the value that is pointed at, or the last one. */
  tell() {
    set(this.top, this.format(this.most));
    if (this.pointed === undefined || !this.points.length) {
      this.cursor.setAttribute('d', '');
      set(this.output, this.now === null || this.now === undefined ? '–' : this.format(this.now));
      set(this.when, '5 minutes');
      return;
    }
    const second = this.from + this.pointed * (this.to - this.from);
    const distance = ([at]) => Math.abs(at - second);
    const nearest = this.points.reduce((best, point) => (distance(point) < distance(best) ? point : best));
    const x = ((nearest[0] - this.from) / (this.to - this.from)) * WIDTH;
    this.cursor.setAttribute('d', `M${x.toFixed(1)} 0V${HEIGHT}`);
    set(this.output, nearest[1] === null ? '–' : this.format(nearest[1]));
    set(this.when, `at ${clockTime(new Date(nearest[0] * 1000))}`);
  }
}
