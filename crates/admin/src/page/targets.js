// The targets of webhooks.

import { at, element, heading, number, set, timed } from './values.js';

const COLUMNS = ['State', 'Delivered', 'Waiting events', 'Dead letters', 'Last success', 'Last failure'];
const CAUSES = { gone: 'paused: it answered with 410', outage: 'paused: it failed for too long' };
let shown;

/** Shows them, if this installation has webhooks. */
export function targets({ webhooks }) {
  at('targets').hidden = !webhooks;
  const key = JSON.stringify(webhooks);
  if (!webhooks || shown === key) return;
  shown = key;
  set(at('target-owner'), webhooks.owner ? `delivered by ${webhooks.owner}` : '');
  at('target-table').hidden = !webhooks.targets.length;
  at('target-columns').replaceChildren(...['Name', ...COLUMNS].map((name) => heading(name, 'col')));
  at('target-rows').replaceChildren(...webhooks.targets.map(row));
  at('target-notes').replaceChildren(...notes(webhooks));
}

function notes({ fault, owner, target_count: count, targets: all }) {
  if (fault) return [note(`${fault.message}. `, fault.hint ?? fault.code, 'wrong')];
  return [
    !owner && note('No deliverer runs, so all events wait. Start one: ', 'waljet deliver', 'wrong'),
    !count && note('There is no target yet. Add one: ', 'INSERT INTO waljet.target (name, url) VALUES (…)'),
    count > all.length && note(`These are ${all.length} of ${number(count)}, those with problems first. To see all: `, 'waljet targets'),
    all.some((target) => target.last_reason) && note('To see the last attempts: ', 'waljet targets show NAME'),
    all.some((target) => target.dead_letters) && note('To see the dead letters: ', 'waljet dead-letters list --target NAME'),
  ].filter(Boolean);
}

function note(text, command, type) {
  const made = element('p', text, type);
  made.append(element('code', command));
  return made;
}

function row(target) {
  const failure = target.last_status ? `status ${target.last_status}` : target.last_reason;
  const cells = [
    element('td', CAUSES[target.pause_cause] ?? target.state, target.state !== 'healthy' && 'wrong'),
    element('td', number(target.delivered)),
    element('td', number(target.waiting)),
    element('td', number(target.dead_letters), target.dead_letters && 'wrong'),
    element('td', target.last_success_at ? timed(target.last_success_at) : '–'),
    element('td', failure ? `${timed(target.last_failure_at)}, ${failure}` : '–'),
  ];
  // A narrow screen has no row of headings.
  cells.forEach((cell, index) => cell.setAttribute('data-label', COLUMNS[index]));
  const made = element('tr');
  made.append(heading(target.name, 'row'), ...cells);
  return made;
}
