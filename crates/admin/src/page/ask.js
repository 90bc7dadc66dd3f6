// Asks a person before something is done, and for the token. The page alone keeps it, and sends it in one header.

import { button, byId } from './dom.js';
import { parseAnswer } from './json.js';
import { set } from './values.js';

let token;
let wasRight = false;
/** Ends when the dialog that is open has been answered. */
let asking;

/** Stops asking for the token, since `waljet dev` does not look at it. */
export function skipToken() {
  token = 'none';
  wasRight = true;
}

/** Sends a request with the token. */
async function send({ path, body }, reason) {
  const headers = { Authorization: `Bearer ${token}` };
  if (body === undefined) return fetch(path, { headers });
  headers['Content-Type'] = 'application/json';
  const asked = { ...body, by: byId('ask-name').value.trim(), reason };
  return fetch(path, { method: 'POST', headers, body: JSON.stringify(asked) });
}

/** Returns the answer, or throws what a person has to know. The cause of a refusal is its HTTP status. */
async function answer(request, reason) {
  const response = await send(request, reason).catch(() => {
    throw new Error('waljet is not responding.');
  });
  const reply = await response.text().then(parseAnswer).catch(() => ({}));
  wasRight = response.status !== 401 && (wasRight || response.ok);
  if (response.ok) {
    const refused = reply.letters?.find?.((letter) => letter.done === false);
    if (reply.done === false) throw new Error(refused ? `Event ${refused.letter} ${refused.what}.` : reply.what);
    return reply;
  }
  const message = reply.error?.message ?? `waljet responded with status ${response.status}`;
  throw new Error(`${message[0].toUpperCase()}${message.slice(1)}.`, { cause: response.status });
}

/**
 * Shows what would be done, and does it once that is confirmed. `reason` is 'required', 'optional' or nothing. Returns the
 * answer, or nothing where it was called off. What only reads is not asked about once there is a token, and throws
 * if it fails.
 */
export async function ask(request) {
  const { title, what, verb, reason, body } = request;
  const dialog = byId('ask');
  if (body === undefined && token) {
    try {
      return await answer(request);
    } catch (error) {
      if (wasRight) throw error;
      token = undefined;
    }
  }
  if (dialog.open) {
    // A link can name several views, which all wait for the same token.
    if (body !== undefined) return undefined;
    await asking;
    return token && !dialog.open ? ask(request) : undefined;
  }
  set(byId('ask-title'), title);
  byId('ask-what').textContent = what;
  byId('ask-do').textContent = verb;
  byId('ask-wrong').textContent = '';
  byId('ask-reason-row').hidden = !reason;
  byId('ask-reason').required = reason === 'required';
  byId('ask-reason').value = '';
  byId('ask-name-row').hidden = body === undefined;
  const needsToken = () => {
    byId('ask-token-row').hidden = Boolean(token);
    byId('ask-token').required = !token;
  };
  needsToken();
  dialog.showModal();
  asking = new Promise((done) => {
    const form = byId('ask-form');
    let over = false;
    const end = (found) => {
      // An answer may come after the request was called off, when the dialog is about something else.
      if (over) return;
      over = true;
      form.onsubmit = dialog.onclose = null;
      byId('ask-token').value = '';
      if (dialog.open) dialog.close();
      done(found);
    };
    // The close event comes late, and may belong to the request before.
    dialog.onclose = () => dialog.open || end();
    byId('ask-cancel').onclick = () => end();
    form.onsubmit = async (event) => {
      event.preventDefault();
      token ??= byId('ask-token').value;
      byId('ask-do').disabled = true;
      try {
        end(await answer(request, byId('ask-reason').value.trim()));
      } catch (error) {
        if (!wasRight) token = undefined;
        if (!over) set(byId('ask-wrong'), error.message);
        needsToken();
      }
      byId('ask-do').disabled = false;
    };
  });
  return asking;
}

/** Makes a button that asks before it acts. `label` says what it does to whom, and `then` is called when it is done. */
export function actionButton(label, request, then) {
  return button(`${request.verb}…`, label, async () => {
    if (await ask({ ...request, title: `${label}?` })) await then?.();
  });
}
