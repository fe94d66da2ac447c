// The backup: how current it is, and what a restore of a chosen point in time would change.
import { facts, h, moment, refill } from './dom.js';
import { post, show } from './member.js';
import { previewForm } from './preview.js';

export function backupView(place, { watch, signal }) {
  const [state, choice] = [h('div', { id: 'backups' }), h('div')];
  watch(({ backups }) => refill(state, !backups ? unknown() : backups.length ? backups.map(backup) : none()));
  show(choice, signal, async () => previewForm(await post('targets', {}, signal), signal));
  return [h('h1', null, 'Backup'), state, h('h2', null, 'Restore preview'), choice];
}

const backup = b => [
  h('p', { class: b.severity === 'ok' ? 'well' : b.severity === 'problem' ? 'wrong' : 'warn' }, b.state),
  facts(['backed up to', b.newest ? moment(b.newest, true) : 'unknown'], ['verified up to', b.proven ? moment(b.proven, true) : 'unknown']),
];

const none = () => h('p', null, 'The leader has no continuous backup configured. To enable it, set the backup option on every member.');

const unknown = () => h('p', { class: 'warn' },
  'The state of the backup is unknown, because no leader has reported it to this member. Run a preview to see what the backup contains.');
