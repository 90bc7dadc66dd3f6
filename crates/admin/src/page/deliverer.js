// The status page of the deliverer.

import { targets } from './targets.js';
import { at, clockTime, set } from './values.js';

function verdict(status) {
  if (!status) return ['unknown', 'No answer', 'The deliverer does not answer. What follows is how it was.'];
  if (status.ready) return ['ready', 'Delivering', ''];
  if (status.standby) return ['standby', 'Standby', 'Another process delivers. This one takes over when that one ends.'];
  return ['not-ready', 'Not delivering', status.reason];
}

async function forever() {
  const answer = fetch('status', { signal: AbortSignal.timeout(8000) });
  const status = await answer.then((response) => response.json()).catch(() => undefined);
  // Nobody looks at a page in the background.
  setTimeout(forever, document.hidden ? 10_000 : 2000);
  const [state, title, reason] = verdict(status);
  at('verdict').dataset.state = state;
  set(at('state'), title);
  set(at('reason-text'), reason);
  set(at('beat'), status ? `live, ${clockTime(new Date())}` : 'no answer');
  document.body.classList.toggle('stale', !status);
  if (status) targets(status);
}

forever();
