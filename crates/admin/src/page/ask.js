// Asks a person before something is done, and for the token. The page alone keeps it, and sends it in one header.

import { button, byId } from './dom.js';
import { parseAnswer } from './json.js';
import { set } from './values.js';

/** waljet closes a connection after ten seconds, unless it hangs. */
const TIMEOUT = 12_000;
/** With any other HTTP status, waljet has accepted the token. */
const REFUSED = [401, 403];
const SERVICE_UNAVAILABLE = 503;

/** The token, once waljet has accepted it. */
let token;
/** Ends when the dialog that is open has been answered. */
let asking;
let acted = () => {};

/** Stops asking for the token, since `waljet dev` does not look at it. */
export function skipToken() {
  token = 'none';
}

/** Sets what is called whenever an action has ended. One that has failed may have had an effect, too. */
export function afterAction(listener) {
  acted = listener;
}

/** Returns the token that was typed or pasted. A browser would not even send a header with most other characters. */
function typedToken() {
  const typed = byId('ask-token').value.trim();
  const [odd] = /[^!-~]/u.exec(typed) ?? [];
  if (!odd) return typed;
  const code = odd.codePointAt(0).toString(16).toUpperCase().padStart(4, '0');
  throw new Error(`The token is incorrect: it contains U+${code}. Enter it without quotes and invisible spaces.`);
}

/** Returns the answer, or throws what a person has to know. The cause of a refusal is its HTTP status. */
async function send(path, body, given) {
  const headers = { Authorization: `Bearer ${given}` };
  const options = { headers, signal: AbortSignal.timeout(TIMEOUT) };
  if (body) {
    headers['Content-Type'] = 'application/json';
    Object.assign(options, { method: 'POST', body: JSON.stringify(body) });
  }
  const unsure = body ? ' The action may still take effect.' : '';
  const silent = () => {
    throw new Error(`waljet is not responding.${unsure}`);
  };
  const response = await fetch(path, options).catch(silent);
  token = REFUSED.includes(response.status) ? undefined : given;
  const parsed = response.text().then(parseAnswer);
  if (response.ok) {
    const reply = await parsed.catch(silent);
    const refused = reply.letters?.find?.((letter) => letter.done === false);
    if (reply.done === false) throw new Error(refused ? `Event ${refused.letter} ${refused.what}.` : reply.what);
    return reply;
  }
  const reply = await parsed.catch(() => ({}));
  const message = reply.error?.message ?? `waljet responded with status ${response.status}`;
  const more = response.status === SERVICE_UNAVAILABLE ? unsure : '';
  throw new Error(`${message[0].toUpperCase()}${message.slice(1)}.${more}`, { cause: response.status });
}

/**
 * Reads a route that needs the token. If there is none, it asks with the `prompt`. Returns nothing without a prompt, or
 * if the dialog was cancelled.
 */
export async function read(path, prompt) {
  if (token) {
    try {
      return await send(path, undefined, token);
    } catch (error) {
      if (token || !prompt) throw error;
    }
  }
  if (!prompt) return undefined;
  if (byId('ask').open) {
    // A link can name several views, which all wait for the same token.
    await asking;
    return read(path);
  }
  let reading;
  await confirm(prompt, async () => {
    reading = send(path, undefined, typedToken());
    // Once the token is accepted, any other error belongs to the view.
    await reading.catch((error) => {
      if (!token) throw error;
    });
  });
  return token && reading;
}

/** Shows what would be done, and does it once that is confirmed. `reason` is 'required', 'optional' or nothing. */
export function act(request) {
  if (byId('ask').open) return;
  confirm(request, async () => {
    const [by, reason] = ['ask-name', 'ask-reason'].map((id) => byId(id).value.trim());
    await send(request.path, { ...request.body, by, reason }, token ?? typedToken()).finally(acted);
  });
}

/** Keeps the dialog open until `submit` has succeeded, or the dialog is cancelled. */
function confirm({ title, about, what, verb, reason, body }, submit) {
  const [dialog, form] = [byId('ask'), byId('ask-form')];
  const texts = { title, about, what, do: verb, cancel: 'Cancel', wrong: '' };
  for (const [name, text] of Object.entries(texts)) set(byId(`ask-${name}`), text);
  byId('ask-reason-row').hidden = !reason;
  byId('ask-reason').required = reason === 'required';
  byId('ask-reason').value = '';
  byId('ask-name-row').hidden = !body;
  /** An action that was sent cannot be called off, so nothing may look as if it did that. */
  let isLocked = false;
  const show = (isSending) => {
    isLocked = isSending && Boolean(body);
    byId('ask-do').disabled = isSending;
    byId('ask-cancel').disabled = isLocked;
    set(byId('ask-sent'), isLocked ? 'The request was sent, and cannot be cancelled. Waiting for the response…' : '');
    byId('ask-token-row').hidden = Boolean(token);
    byId('ask-token').required = !token;
  };
  show(false);
  dialog.showModal();
  asking = new Promise((done) => {
    let isOver = false;
    const end = () => {
      // The answer to a read may come after it was cancelled, when the dialog is about something else.
      if (isOver) return;
      isOver = true;
      form.onsubmit = dialog.onclose = dialog.oncancel = null;
      byId('ask-token').value = '';
      if (dialog.open) dialog.close();
      done();
    };
    dialog.oncancel = () => !isLocked;
    dialog.onclose = () => {
      // The event comes late, and may belong to the request before.
      if (dialog.open) return;
      // A browser obeys a second press of Escape in any case.
      if (isLocked) dialog.showModal();
      else end();
    };
    byId('ask-cancel').onclick = end;
    form.onsubmit = async (event) => {
      event.preventDefault();
      set(byId('ask-wrong'), '');
      show(true);
      try {
        await submit();
        end();
      } catch (error) {
        if (isOver) return;
        show(false);
        set(byId('ask-wrong'), error.message);
        if (body) set(byId('ask-cancel'), 'Close');
        byId(token ? 'ask-do' : 'ask-token').focus();
      }
    };
  });
  return asking;
}

/** Makes a button that asks before it acts. `label` says what it does to whom. */
export const actionButton = (label, request) =>
  button(`${request.verb}…`, label, () => act({ ...request, title: `${label}?` }));
