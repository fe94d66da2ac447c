// The backup: how current it is, and what a restore of a chosen point in time would change.
import { bytes, command, count, facts, faint, field, fill, form, h, moment, plural, refill, table } from './dom.js';
import { post, show } from './member.js';

export function backupView(place, { watch, signal }) {
  const [state, choice] = [h('div', { id: 'backups' }), h('div')];
  watch(cluster => refill(state, cluster.backups.length ? cluster.backups.map(backup) : none(cluster)));
  show(choice, signal, async () => chooser(await post('targets', {}, signal), signal));
  return [h('h1', null, 'Backup'), state, h('h2', null, 'What a restore would change'), choice];
}

const backup = b => [
  h('p', { class: b.well ? 'well' : 'wrong' }, b.state),
  facts(['current up to', b.last ? moment(b.last) : 'nothing yet'], ['verified up to', b.proven ? moment(b.proven) : 'nothing yet']),
];

const none = cluster => cluster.members.some(m => m.role === 'leader')
  ? h('p', null, 'The leader sends no continuous backup. The option backup of every member says where to send one.')
  : h('p', { class: 'wrong' }, 'Without a leader nothing is sent. A preview tells what the backup has.');

function chooser(targets, signal) {
  if (!targets.length) return faint('This member knows of no backup.');
  const target = h('select', null, targets.map(name => h('option', { value: name }, name)));
  const at = h('input', { type: 'datetime-local', step: 1 });
  const result = h('div', { id: 'preview', role: 'status' });
  const run = () => {
    fill(result, faint('Restoring that point in time beside the member, to compare it. A large database takes minutes…'));
    const question = { target: target.value, at: at.value && new Date(at.value).toISOString() };
    show(result, signal, async () => preview(await post('preview', question, signal, true)));
  };
  return [form(run, field('Backup', target), field('Point in time (empty: the newest)', at), h('button', null, 'Preview')), result];
}

function preview(p) {
  const { keys, size, gone, changed, added } = p.total;
  const columns = s => [h('span', { class: 'key' }, s.prefix), count(s.keys), bytes(s.size), ...p.compared ? [s.gone, s.changed, s.added].map(count) : []];
  return [
    h('p', null, `At revision ${count(p.revision)} there were ${plural(keys, 'key')} of ${bytes(size)}. `, p.compared
      ? `A restore brings back ${count(gone)}, changes ${count(changed)} back and loses ${count(added)}.`
      : 'They are not compared with the keys of now: that takes a voting member with a leader.'),
    faint(`The backup reaches from ${moment(p.oldest)} to ${moment(p.newest)}. Nothing has been changed.`),
    h('div', { class: 'scroll' },
      table('Prefixes', ['prefix', 'keys', 'size', ...p.compared ? ['brought back', 'changed back', 'lost'] : []], (p.prefixes ?? []).map(columns))),
    p.omitted > 0 && faint(`and ${plural(p.omitted, 'further prefix', 'further prefixes')}`),
    faint('To put the keys of a prefix back into the running cluster:'), command(p.putBack),
    faint('To make the data directory of a new cluster as of that point in time:'), command(p.restore),
  ];
}
