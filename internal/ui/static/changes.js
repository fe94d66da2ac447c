// Changes below a prefix, as they happen, while their section is open.
import { count, faint, fill, h, moment, refused, row, table } from './dom.js';
import { post, poll } from './member.js';

const kept = 100; // rows

export function changes(prefix, keyLink, signal) {
  const inside = h('div', { role: 'log' });
  let watching = new AbortController();
  const toggle = ({ target }) => {
    watching.abort();
    watching = new AbortController();
    if (target.open) watch(inside, prefix, keyLink, AbortSignal.any([signal, watching.signal]));
  };
  return h('details', { id: 'changes', ontoggle: toggle }, h('summary', null, 'Live changes'), inside);
}

function watch(inside, prefix, keyLink, signal) {
  const [note, list] = [h('div'), table('Changes, newest first', ['key', 'event', 'revision', 'seen'], [])];
  const rows = list.tBodies[0];
  fill(inside, note, h('div', { class: 'scroll' }, list));
  let from = '0';
  let said;
  const say = (what, ...elements) => {
    if (what !== said) fill(note, elements);
    said = what;
  };
  poll(signal, 1, async () => {
    const a = await post('changes', { prefix, from }, signal).catch(error => say(error.message, refused(error)));
    if (!a) return;
    from = a.next;
    if (a.skipped) say('skipped', faint('Some changes were skipped because there are too many. Use kvctl watch to see all of them.'));
    else if (said !== 'skipped') say('watching', faint('Watching.'));
    const now = moment(Date.now()).slice(11);
    for (const c of a.changes) rows.prepend(row([keyLink(c.key, c.shown), c.kind, c.revision, now]));
    while (rows.children.length > kept) rows.lastChild.remove();
  });
}
