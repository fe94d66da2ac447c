// The views that delete and restore keys. Each shows what will change before it writes, and each write names the
// revision that the user has seen, so the member rejects it if another client has written since.
import { codeBlock } from './code.js';
import { sideBySide } from './diff.js';
import { bytes, count, faint, field, form, h, plural } from './dom.js';
import { post, show } from './member.js';
import { banner, button, dataInput, empty, keyName, mono } from './parts.js';
import { finishWrite, outcomes, writeAction } from './write.js';

/** @typedef {import('./address.js').Place} Place */
/** @typedef {import('./parts.js').Context} Context */

/**
 * Returns the button of an action on a key, the button that cancels it, and the action's status.
 * @param {import('./action.js').Action} write
 * @param {Place} place
 * @param {Context} context
 */
const confirmation = (write, { key, separator }, { go }) =>
  [h('div', { class: 'row' }, write.button, button('Cancel', () => go({ view: 'key', key, separator }))), write.status];

/**
 * Deletes a key.
 * @param {Place} place
 * @param {Context} context
 */
export function deleteView(place, context) {
  const { key } = place;
  const body = h('div', { id: 'edit' });
  show(body, context.signal, async () => {
    const current = await post('key', { key }, context.signal);
    if (current.deleted) return [faint('The key has already been deleted.'), outcomes({ ...place, view: 'key' }, context)];
    const remove = async () => finishWrite('Deleted', place, await post('delete', { key, revision: current.revision }), context);
    return [
      faint(`Version ${count(current.version)} has ${bytes(current.size)}. You can undo the deletion until the history is compacted.`),
      codeBlock(current.text, current.format),
      confirmation(writeAction('Delete this key', key, context, remove, { kind: 'danger' }), place, context),
    ];
  });
  return [h('h1', null, 'Delete ', keyName(key)), body];
}

/**
 * Restores the version that a key had at the revision `source`.
 * @param {Place} place
 * @param {Context} context
 */
export function restoreView(place, context) {
  const { key, source } = place;
  const body = h('div', { id: 'edit' });
  show(body, context.signal, async () => {
    const compared = await post('compare', { key, right: source }, context.signal);
    const { leftVersion: current, rightVersion: old } = compared;
    const request = { key, source, ...current ? { revision: current.revision } : { absent: compared.read } };
    const restore = async () => finishWrite(`Restored version ${old.version}`, place, await post('restore', request), context);
    return [
      sideBySide(current && `version ${current.version}`, `version ${old.version}`, compared),
      confirmation(writeAction('Restore', key, context, restore, { kind: 'primary' }), place, context),
    ];
  });
  return [h('h1', null, 'Restore ', keyName(key)), body];
}

/**
 * Deletes all keys with a prefix, once the user has typed the prefix.
 * @param {Place} place
 * @param {Context} context
 */
export function deletePrefixView({ prefix, separator }, context) {
  const body = h('div', { id: 'edit' });
  const folder = { view: 'keys', prefix, separator };
  const cancel = button('Cancel', () => context.go(folder));
  show(body, context.signal, async () => {
    const found = await post('review-prefix', { prefix }, context.signal);
    if (found.count === 0) return [outcomes(folder, context), empty('No keys have this prefix.'), cancel];
    const typed = dataInput('confirmation', '');
    const confirm = writeAction(`Delete ${plural(found.count, 'key')}`, prefix, context, async () => {
      const { revision, count: deleted } = await post('delete-prefix', { prefix, confirmation: typed.value, revision: found.revision });
      context.memory.addUndo({ text: `Deleted ${plural(deleted, 'key')} at revision ${revision}.`, request: { prefix, revision } });
      context.go(folder);
    }, { kind: 'danger', submit: true });
    confirm.button.disabled = true;
    typed.addEventListener('input', () => confirm.button.toggleAttribute('disabled', typed.value !== prefix));
    return [
      banner('warn', `This deletes ${plural(found.count, 'key')} (${bytes(found.bytes)}). You can undo the deletion until the history is compacted.`),
      h('pre', { tabindex: 0, role: 'region', 'aria-label': 'Keys to delete' },
        found.keys.join('\n'), found.count > found.keys.length && `\n… and ${count(found.count - found.keys.length)} more`),
      form(confirm.start, field('Type the prefix to confirm', typed, true), confirm.button, cancel), confirm.status,
    ];
  });
  return [h('h1', null, 'Delete all keys with the prefix ', mono(prefix)), body];
}
