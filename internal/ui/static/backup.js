// The backup: how current it is, and what a restore of a chosen point in time would change.
import { bytes, command, count, facts, faint, field, fill, form, h, moment, plural, refill, table, zone } from './dom.js';
import { post, show } from './member.js';

export function backupView(place, { watch, signal }) {
  const [state, choice] = [h('div', { id: 'backups' }), h('div')];
  watch(cluster => refill(state, cluster.backups.length ? cluster.backups.map(backup) : none(cluster)));
  show(choice, signal, async () => chooser(await post('targets', {}, signal), signal));
  return [h('h1', null, 'Backup'), state, h('h2', null, 'Restore preview'), choice];
}

const backup = b => [
  h('p', { class: b.severity === 'ok' ? 'well' : b.severity === 'problem' ? 'wrong' : 'warn' }, b.state),
  facts(['backed up to', b.last ? moment(b.last) : 'none yet'], ['verified up to', b.proven ? moment(b.proven) : 'none yet']),
];

const none = cluster => cluster.members.some(m => m.role === 'leader')
  ? h('p', null, 'The leader has no continuous backup configured. To enable it, set the backup option on every member.')
  : h('p', { class: 'wrong' }, 'The backup is paused because the cluster has no leader. Run a preview to see what the backup contains.');

function chooser(targets, signal) {
  if (!targets.length) return faint('This member has no backup target configured.');
  const target = h('select', null, targets.map(name => h('option', { value: name }, name)));
  const at = h('input', { type: 'datetime-local', step: 1 });
  const result = h('div', { id: 'preview', role: 'status' });
  const run = () => {
    fill(result, faint('Restoring a temporary copy for comparison. This can take minutes for a large database…'));
    const question = { target: target.value, at: at.value && new Date(at.value).toISOString() };
    show(result, signal, async () => preview(await post('preview', question, signal, true).catch(inLocalTime)));
  };
  return [form(run, field('Backup', target), field(`Point in time in ${zone()} (leave empty for the latest)`, at), h('button', { class: 'primary' }, 'Preview')), result];
}

// inLocalTime throws an error again, with its times in the zone in which the user has entered one.
function inLocalTime(error) {
  error.message = error.message.replace(/(?<!--at )\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)/g, time => moment(time));
  throw error;
}

function preview(p) {
  const { keys, size, gone, changed, added } = p.total;
  const columns = s => [h('span', { class: 'key' }, s.prefix), count(s.keys), bytes(s.size), ...p.compared ? [s.gone, s.changed, s.added].map(count) : []];
  return [
    h('p', null, `At revision ${p.revision}, the database had ${plural(keys, 'key')} (${bytes(size)}). `, p.compared
      ? `A restore recreates ${plural(gone, 'key')}, reverts ${count(changed)} and removes ${count(added)}.`
      : 'They were not compared with the current keys, which requires a voting member that has a leader.'),
    faint(`The backup covers ${moment(p.oldest)} to ${moment(p.newest)}. This preview did not modify the cluster.`),
    h('div', { class: 'scroll', tabindex: 0, role: 'group', 'aria-label': 'Prefixes' },
      table('Prefixes', ['prefix', 'keys', 'size', ...p.compared ? ['recreated', 'reverted', 'removed'] : []], (p.prefixes ?? []).map(columns))),
    p.omitted > 0 && faint(`and ${plural(p.omitted, 'more prefix', 'more prefixes')}`),
    faint('To restore the keys under a prefix into the running cluster:'), command(p.putBack),
    faint('To create the data directory of a new cluster from that point in time:'), command(p.restore),
  ];
}
