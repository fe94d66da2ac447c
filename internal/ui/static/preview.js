// The restore preview: the keys at a point in time, and what each command that restores them would do.
import { action } from './action.js';
import { bytes, command, count, faint, field, fill, form, h, moment, plural, zone } from './dom.js';
import { post } from './member.js';
import { pagedTable } from './pages.js';
import { dataInput, keyName, mono } from './parts.js';

/** @typedef {{count: number, keys?: string[]}} KeyList names only the first of the keys that it counts */
/** @typedef {Record<keyof typeof kinds, KeyList>} Differences */
/** @typedef {{prefix: string, keys: number, size: number, gone: number, changed: number, added: number}} Summary */
/**
 * @typedef {object} Preview
 * @property {string} oldest
 * @property {string} newest
 * @property {number} revision
 * @property {Summary} total
 * @property {Summary[] | null} prefixes
 * @property {number} omitted how many more prefixes there are
 * @property {Differences} [differences] missing if the keys were not compared
 * @property {string} putBack a command, as are the following
 * @property {string} [restore]
 * @property {string} diff
 */

/** For each kind of difference: what has happened to a key, and what the command does without and with --overwrite. */
const kinds = {
  missing: ['deleted', 'recreated', 'recreated'],
  changed: ['changed', 'left alone', 'reverted'],
  missing_lease_ended: ['deleted, and its lease has ended', 'skipped', 'skipped'],
  changed_lease_ended: ['changed, and its former lease has ended', 'left alone', 'skipped'],
  added: ['added', 'left alone', 'left alone'],
};

/**
 * @param {string[]} targets
 * @param {AbortSignal} signal
 */
export function previewForm(targets, signal) {
  if (!targets.length) return faint('This member has no backup target configured.');
  const target = /** @type {HTMLSelectElement} */ (h('select', null, targets.map(name => h('option', { value: name }, name))));
  const [at, prefix] = [dataInput('at', ''), dataInput('prefix', '')];
  at.placeholder = moment(Date.now()).slice(0, 19);
  const result = h('div');
  const run = action('Preview', signal, async () => {
    fill(result, h('p', { class: 'faint', role: 'status' }, 'Restoring a temporary copy for comparison. This can take minutes for a large database…'));
    const typed = at.value.trim();
    const question = { target: target.value, at: pointInTime(typed), prefix: prefix.value };
    const isLocalTime = question.at !== typed;
    const response = await post('preview', question, signal, true).catch(isLocalTime ? inLocalTime : undefined).finally(() => fill(result));
    fill(result, preview(response, question.prefix)).firstElementChild.scrollIntoView({ block: 'nearest' });
  }, { kind: 'primary', submit: true });
  return [
    form(run.start, field('Backup', target), field(`Time in ${zone()} (empty for the latest)`, at, true), field('Key prefix (empty for all keys)', prefix, true), run.button),
    h('div', { id: 'preview' }, run.status, result),
  ];
}

/**
 * Converts a time in the form that the web UI shows to the value for --at. A time without a zone is in the browser's
 * zone. Any other text is returned as it is.
 * @param {string} text
 */
function pointInTime(text) {
  const [, date, minutes, seconds = ':00', offset] = text.match(/^(\d{4}-\d\d-\d\d)[ T](\d\d:\d\d)(:[\d.]+)?(?: (UTC(?:[+-]\d\d:\d\d)?))?$/) ?? [];
  if (!date) return text;
  const local = `${date}T${minutes}${seconds}`;
  return local + ((offset ?? zone(new Date(local))).slice('UTC'.length) || 'Z');
}

/**
 * Throws an error again, with its times in the zone in which the user has entered one.
 * @param {Error} error
 */
function inLocalTime(error) {
  error.message = error.message.replace(/(?<!--at )\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)/g,
    time => Number.isNaN(Date.parse(time)) ? time : moment(time, true));
  throw error;
}

/**
 * @param {Preview} p
 * @param {string} prefix
 */
function preview(p, prefix) {
  const { keys, size } = p.total;
  return [
    h('p', { role: 'status' }, `At revision ${p.revision}, the database had ${plural(keys, 'key')} (${bytes(size)})`, prefix && [' under ', keyName(prefix)], '.'),
    faint(`The backup covers ${moment(p.oldest, true)} to ${moment(p.newest, true)}. This preview did not modify the cluster.`),
    keys > 0 && [h('h2', null, 'Put keys back into this cluster'), putBack(p)],
    p.differences && differingKeys(p.differences, p.diff),
    p.restore && [
      h('h2', null, 'Restore into a new cluster'),
      offer('new-cluster', `This command creates a data directory with ${plural(keys, 'key')}, and does not change this cluster:`, p.restore)],
    p.prefixes && prefixes(p.prefixes, p.omitted, Boolean(p.differences)),
  ];
}

/**
 * Returns a command with the sentence that says what it does.
 * @param {string} id
 * @param {string} effect
 * @param {string} line
 */
const offer = (id, effect, line) => h('div', { id }, h('p', null, effect), command(line));

/** @param {Preview} p */
function putBack({ differences: d, putBack: line }) {
  const note = faint("Run a command as root on this member's host. It compares the keys again, and asks before it writes. It never deletes a key.");
  if (!d) return [offer('put-back', 'What this command would write is unknown, because a comparison requires a voting member that has a leader:', line), note];
  const skips = (/** @type {number} */ n) => n ? `, and skips ${plural(n, 'key')} whose lease has ended` : '';
  const recreates = `recreates ${plural(d.missing.count, 'key')}`;
  const ended = d.missing_lease_ended.count + d.changed_lease_ended.count;
  return [
    d.missing.count > 0 && offer('put-back', `This command ${recreates}${skips(d.missing_lease_ended.count)}:`, line),
    d.changed.count > 0
      && offer('overwrite', `With --overwrite, the command ${recreates} and reverts ${count(d.changed.count)}${skips(ended)}:`, `${line} --overwrite`),
    d.missing.count + d.changed.count > 0 ? note
      : h('p', null, 'There is nothing to put back', ended > 0 && `, apart from ${plural(ended, 'key')} whose lease has ended`, '.'),
  ];
}

/**
 * @param {Differences} differences
 * @param {string} diff the command that lists all of them
 */
function differingKeys(differences, diff) {
  const lists = Object.entries(kinds).map(([kind, cells]) => ({ ...differences[/** @type {keyof typeof kinds} */ (kind)], cells }));
  const rows = lists.flatMap(({ keys = [], cells }) => keys.map(key => [keyName(key), ...cells]));
  const total = lists.reduce((sum, list) => sum + list.count, 0);
  return total > 0 && h('div', { id: 'differences' },
    h('h2', null, `${plural(total, 'key differs', 'keys differ')} from that point in time`),
    total > rows.length && [faint(`The list omits ${count(total - rows.length)} of them. This command lists all:`), command(diff)],
    rows.length > 0 && pagedTable('Keys that differ', ['key', 'since then', 'put back', 'with --overwrite'], rows));
}

/**
 * @param {Summary[]} all
 * @param {number} omitted
 * @param {boolean} compared
 */
function prefixes(all, omitted, compared) {
  const cells = (/** @type {Summary} */ s) => [
    s.prefix ? mono(s.prefix) : '(no prefix)', count(s.keys), bytes(s.size), ...compared ? [s.gone, s.changed, s.added].map(count) : []];
  return h('details', { id: 'prefixes', open: !compared }, h('summary', null, 'Keys by prefix'),
    omitted > 0 && faint(`The list omits ${plural(omitted, 'prefix', 'prefixes')}.`),
    pagedTable('Prefixes', ['prefix', 'keys', 'size', ...compared ? ['deleted since', 'changed since', 'added since'] : []], all.map(cells)));
}
