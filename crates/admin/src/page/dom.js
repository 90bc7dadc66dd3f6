// @ts-check
// Makes and updates elements. Every value goes into them as text, never as markup.

import { plain, rewrite } from './values.js';

/** A text of at most so many characters stays on one line in a table. Longer ones may break anywhere. */
const SHORT = 20;
const FOLLOWING = Node.DOCUMENT_POSITION_FOLLOWING;

/** @typedef {Node | string | false | null | undefined} Content */

/** @param {string} id */
export function byId(id) {
  const found = document.getElementById(id);
  if (!found) throw new Error(`the page has no element ${id}`);
  return found;
}

/** @param {string} id */
export const input = (id) => /** @type {HTMLInputElement} */ (byId(id));

/**
 * @param {string} name
 * @param {Record<string, string>} attributes
 * @param {Content[]} children
 */
export function tag(name, attributes, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, plain(value));
  for (const child of children) if (child) made.append(typeof child === 'string' ? plain(child) : child);
  return made;
}

/** @param {Content} content */
export const wrong = (content) => tag('span', { class: 'wrong' }, content);

/**
 * @param {string} text
 * @param {string} label What a screen reader says. It is also how the button is found again.
 * @param {() => unknown} press
 */
export function button(text, label, press) {
  const made = tag('button', { type: 'button', 'aria-label': label }, text);
  made.onclick = press;
  return made;
}

/**
 * Makes a table whose first column names the rows.
 * @param {string[]} columns
 * @param {(Content | Content[])[][]} rows
 */
export function table(columns, rows) {
  if (!rows.length) return '';
  const head = tag('tr', {}, ...columns.map((name) => tag('th', { scope: 'col' }, name)));
  const body = rows.map(([first, ...others]) => {
    // A narrow screen has no row of headings.
    const cells = others.map((cell, index) => tag('td', { 'data-label': columns[index + 1] ?? '' }, ...parts(cell)));
    const name = tag('th', { scope: 'row' }, ...parts(first));
    return tag('tr', { 'data-key': name.textContent ?? '' }, name, ...cells);
  });
  return tag('table', { class: 'rows' }, tag('thead', {}, head), tag('tbody', {}, ...body));
}

/** @param {Content | Content[]} cell */
function parts(cell) {
  /** @param {Content} part */
  const isShort = (part) => typeof part === 'string' && part !== '' && part.length <= SHORT;
  return [cell].flat().map((part) => (isShort(part) ? tag('span', { class: 'short' }, part) : part));
}

/**
 * Gives an element this content, and changes only what differs. So the selection, the focus, the scroll position and a
 * click that has begun all survive.
 * @param {string} id
 * @param {Content[]} children
 */
export function fill(id, ...children) {
  const focused = document.activeElement;
  const row = focused?.closest('tr, li');
  update(byId(id), tag('div', {}, ...children));
  // The button has made way for its opposite, as Pause does for Resume.
  if (row && !focused?.isConnected) [...row.querySelectorAll('button')].at(-1)?.focus({ preventScroll: true });
}

/**
 * Says which nodes stand for the same thing. A row or a button must never turn into another one under the pointer.
 * @param {Node} node
 */
function identity(node) {
  if (!(node instanceof HTMLElement)) return node.nodeName;
  return `${node.nodeName} ${node.dataset.key ?? node.getAttribute('aria-label') ?? node.className}`;
}

/**
 * @param {Node} old
 * @param {Node} made
 */
function update(old, made) {
  /** @type {Map<string, ChildNode[]>} */
  const unused = new Map();
  for (const node of old.childNodes) unused.set(identity(node), [...(unused.get(identity(node)) ?? []), node]);
  const wanted = [...made.childNodes].map((node) => {
    const same = unused.get(identity(node))?.shift();
    if (same instanceof Text) rewrite(same, node.textContent ?? '');
    if (same instanceof HTMLElement && node instanceof HTMLElement) {
      for (const name of same.getAttributeNames()) if (!node.hasAttribute(name)) same.removeAttribute(name);
      for (const { name, value } of node.attributes)
        if (same.getAttribute(name) !== value) same.setAttribute(name, value);
      same.onclick = node.onclick;
      update(same, node);
    }
    return same ?? node;
  });
  arrange(old, wanted);
}

/**
 * Makes these nodes the children of a parent. A node that is moved loses the focus and the selection, so the others
 * move around a node that has them.
 * @param {Node} parent
 * @param {Node[]} wanted
 */
export function arrange(parent, wanted) {
  const kept = new Set(wanted);
  for (const node of [...parent.childNodes]) if (!kept.has(node)) node.remove();
  /** @param {Node} node */
  const isInUse = (node) => node.contains(document.activeElement) || node.contains(getSelection()?.anchorNode ?? null);
  let next = parent.firstChild;
  for (const node of wanted) {
    const stays = node === next || (next && isInUse(node) && next.compareDocumentPosition(node) & FOLLOWING);
    if (stays) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/**
 * Says why a view could not be read.
 * @param {{ answer: unknown, error: Error | undefined }} source
 */
export const failure = ({ answer, error }) =>
  error &&
  tag('p', { 'data-key': 'failure' }, wrong(error.message), Boolean(answer) && ' This is the last known state.');

/**
 * Makes a heading with a block of text, if there is one.
 * @param {string} name
 * @param {string | null | undefined} text
 */
export const block = (name, text) =>
  text && tag('div', { 'data-key': name }, tag('h4', {}, name), tag('pre', {}, text));
