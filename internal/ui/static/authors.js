// When a key was changed and by which user. Only the backup records this, so it is read on request.
import { action } from './action.js';
import { command, count, faint, field, fill, form, h, moment } from './dom.js';
import { post, show } from './member.js';
import { pagedTable } from './pages.js';
import { badge, mono } from './parts.js';

/**
 * A line of the key's history. The Go package keyhistory describes the fields.
 * @typedef {object} Change
 * @property {string} change
 * @property {string} time
 * @property {string} [since]
 * @property {boolean} [time_is_bound]
 * @property {string} [revision]
 * @property {string} [status]
 * @property {string} [user]
 * @property {string} [user_unknown]
 * @property {string} [cause]
 * @property {boolean} [absent]
 * @property {string} [reason]
 */

/** @type {Record<string, string>} */
const deletions = {
  request: 'deleted by a request',
  'lease-revoked': 'deleted: its lease was revoked',
  'lease-ended': 'deleted: its lease expired or was revoked',
};

/** @type {Record<string, string>} */
const unknownUsers = {
  'auth-disabled': 'unknown: authentication was disabled',
  recorded: 'unknown: "kvd backup run" records no users',
  'not-in-log': 'unknown: only a snapshot has this change',
};

/** @type {Record<string, string>} */
const statuses = { discarded: 'discarded by a recovery or restore', unconfirmed: 'possibly discarded' };

/**
 * Returns the section of a key's page for administrators. It stays empty if the member has no backup.
 * @param {string} key
 * @param {AbortSignal} signal
 */
export function authors(key, signal) {
  const section = h('div', { id: 'authors' });
  show(section, signal, async () => {
    const targets = await post('targets', {}, signal).catch(() => []); // the key's page reports why the member does not respond
    return targets.length > 0 && [h('h2', null, 'Who changed this key'), authorsForm(key, targets, signal)];
  });
  return section;
}

/**
 * @param {string} key
 * @param {string[]} targets
 * @param {AbortSignal} signal
 */
function authorsForm(key, targets, signal) {
  const target = /** @type {HTMLSelectElement} */ (h('select', null, targets.map(name => h('option', { value: name }, name))));
  const result = h('div');
  const run = action('Show times and users', signal, async () => {
    fill(result, h('p', { class: 'faint', role: 'status' }, 'Reading the whole backup. This can take minutes…'));
    const response = await post('authors', { target: target.value, key }, signal, true).finally(() => fill(result));
    fill(result, changeList(response)).scrollIntoView({ block: 'nearest' });
  }, { submit: true });
  return [form(run.start, field('From the backup', target), run.button), run.status, result];
}

/** @param {{changes: Change[], more: boolean, command: string}} response */
const changeList = ({ changes, more, command: listAll }) => [
  h('p', { class: 'faint', role: 'status' },
    changes.length ? 'Times are accurate to about two seconds.' : 'The backup has no change of this key.',
    ' Changes since the last upload to the backup are not listed.'),
  more && [faint(`Only the newest ${count(changes.length)} changes are listed. This command lists all:`), command(listAll)],
  changes.length > 0 && pagedTable('Changes in the backup', ['revision', 'time', 'user', 'change'], changes.map(cells)),
];

/** @param {Change} c */
function cells(c) {
  if (c.change === 'gap') {
    const notes = ['Changes in this period may be missing.', c.absent && ' The key did not exist afterward.', c.reason && ` ${c.reason}`];
    return ['', period(c), '', [badge('warn', 'gap in the backup'), ' ', notes]];
  }
  return [
    c.revision, c.time_is_bound ? period(c) : moment(c.time),
    c.user ? mono(c.user) : unknownUsers[c.user_unknown] ?? 'unknown',
    [c.change === 'deleted' ? deletions[c.cause] ?? 'deleted, cause unknown' : c.change, c.status && [' ', badge('warn', statuses[c.status] ?? c.status)]],
  ];
}

/** @param {Change} c */
const period = c => c.since ? [`between ${moment(c.since)}`, h('br'), `and ${moment(c.time)}`] : `before ${moment(c.time)}`;
