// The views that change keys. Each shows what will change before it writes, and each write names the
// revision that the user has seen, so the member rejects it if another client has written since.
import { sideBySide } from './diff.js';
import { bytes, count, faint, field, fill, form, h, plural, refused } from './dom.js';
import { post, show } from './member.js';
import { banner, button, dataInput, mono } from './parts.js';

/** @typedef {import('./parts.js').Context} Context */

/**
 * A value as text that the member converts back to exactly the same bytes. If `escaped` is set,
 * backslashes are doubled and other bytes may be written as \xff. Revision 0 means that the key
 * does not exist.
 * @typedef {{text: string, escaped?: boolean, revision: string}} Draft
 */

/**
 * The report of a write, and the request that undoes it.
 * @typedef {{text: string, undo?: {path: string, request: object}}} Outcome
 */

/** @typedef {{key?: string, prefix?: string, source?: string, above: object, outcome?: Outcome}} Place */

const conflict = 409;

/**
 * The edits that are not saved yet, by user and key. They survive leaving the view and signing in again.
 * @type {Map<string, {base: Draft, text: string}>}
 */
const unsaved = new Map();

addEventListener('beforeunload', event => unsaved.size > 0 && event.preventDefault());

/**
 * Returns the outcome of a write to one key. Undoing it restores the key's previous state.
 * @param {string} text
 * @param {string} key
 * @param {{revision: string, deleted?: boolean}} written
 * @returns {Outcome}
 */
function outcomeOf(text, key, { revision, deleted }) {
  const request = { key, source: String(BigInt(revision) - 1n), revision: deleted ? '0' : revision };
  return { text: `${text} at revision ${revision}.`, undo: { path: 'restore', request } };
}

/**
 * Returns a button that runs a write, and is disabled meanwhile. Errors are shown in `status`.
 * @param {string} text
 * @param {'primary' | 'danger' | undefined} kind
 * @param {Element} status
 * @param {() => Promise<void>} write
 */
function writeButton(text, kind, status, write) {
  const element = /** @type {HTMLButtonElement} */ (button(text, async () => {
    element.disabled = true;
    fill(status);
    await write().catch(error => fill(status, refused(error)));
    element.disabled = false;
  }, kind));
  return element;
}

/**
 * Returns the report of the write that led to a place, if there was one.
 * @param {Place} place
 * @param {Context} context
 */
export function outcomeBanner(place, { go }) {
  if (!place.outcome) return undefined;
  const { text, undo } = place.outcome;
  const status = h('div', { role: 'alert' });
  const run = async () => {
    const { restored, skipped } = await post(undo.path, undo.request, undefined, true);
    const report = restored === undefined ? 'The change was undone.' : `Restored ${plural(restored, 'key')}.`;
    go({ ...place, outcome: { text: skipped ? `${report} Skipped ${count(skipped)} that exist again or whose lease has ended.` : report } });
  };
  return h('div', { id: 'outcome' }, h('div', { role: 'status' }, banner('well', text, undo && writeButton('Undo', undefined, status, run))), status);
}

/**
 * Creates a key, or edits the key that the place names.
 * @param {Place} place
 * @param {Context} context
 */
export function editView(place, context) {
  const body = h('div', { id: 'edit' });
  const id = JSON.stringify([context.visitor.user, place.key]);
  show(body, context.signal, async () => {
    const base = unsaved.get(id)?.base ?? (place.key ? await post('draft', { key: place.key }, context.signal) : { text: '', revision: '0' });
    return editor(place, context, id, base);
  });
  return [h('h1', null, place.key ? ['Edit ', mono(place.key)] : 'New key'), body];
}

/**
 * Returns the form of editView.
 * @param {Place} place
 * @param {Context} context
 * @param {string} id identifies the edit in `unsaved`
 * @param {Draft} base the version that saving replaces
 */
function editor(place, { go, signal }, id, base) {
  const name = dataInput('key', place.key ?? place.prefix ?? '', true);
  const text = /** @type {HTMLTextAreaElement} */ (h('textarea', { name: 'value', rows: 14, spellcheck: 'false', autocapitalize: 'off' }));
  const escapes = faint('This value has bytes that a text field cannot hold. They are written as \\xff, a carriage return as \\x0d, and a backslash as \\\\.');
  const [review, status] = [h('div', { id: 'review' }), h('div', { role: 'alert' })];
  text.value = unsaved.get(id)?.text ?? base.text;
  escapes.toggleAttribute('hidden', !base.escaped);

  function remember() {
    fill(review); // what is saved must be what was reviewed
    if (text.value === base.text) unsaved.delete(id);
    else unsaved.set(id, { base, text: text.value });
  }

  function compare() {
    const exists = base.revision !== '0';
    fill(status);
    if (exists && text.value === base.text) fill(review, faint('The value is unchanged.'));
    else fill(review, h('h2', null, 'Changes'), sideBySide(exists ? `revision ${base.revision}` : 'no key', base.text, 'your text', text.value),
      writeButton('Save', 'primary', status, save));
    review.scrollIntoView({ block: 'nearest' });
  }

  // rebase compares the user's text with the version that another client has written.
  async function rebase() {
    const current = await post('draft', { key: name.value, escaped: base.escaped }, signal);
    if (current.escaped && !base.escaped) text.value = text.value.replaceAll('\\', '\\\\');
    base = current;
    escapes.toggleAttribute('hidden', !base.escaped);
    remember();
    compare();
    fill(status, banner('warn', base.revision === '0'
      ? 'Not saved: another client has deleted this key. Your text is kept. Saving again creates the key without a lease.'
      : `Not saved: another client wrote this key at revision ${base.revision}. Your text is kept. Saving again replaces that version.`));
  }

  async function save() {
    const key = name.value;
    try {
      const written = await post('put', { key, text: text.value, escaped: base.escaped, revision: base.revision });
      unsaved.delete(id);
      if (!signal.aborted) go({ view: 'key', key, above: place.above, outcome: outcomeOf('Saved', key, written) });
    } catch (error) {
      if (error.status !== conflict) throw error;
      await rebase();
    }
  }

  function cancel() {
    unsaved.delete(id);
    go(place.key ? { view: 'key', key: place.key, above: place.above } : place.above);
  }

  text.addEventListener('input', remember);
  name.addEventListener('input', () => {
    base = { text: '', escaped: base.escaped, revision: '0' };
    remember();
  });
  const fields = form(compare, !place.key && field('Key', name), field('Value', text), escapes,
    h('div', { class: 'row' }, h('button', null, 'Review changes'), button('Cancel', cancel)));
  fields.classList.add('stack');
  return [fields, status, review];
}

/**
 * Deletes a key.
 * @param {Place} place
 * @param {Context} context
 */
export function deleteView({ key, above }, { go, signal }) {
  const [body, status] = [h('div', { id: 'edit' }), h('div', { role: 'alert' })];
  show(body, signal, async () => {
    const current = await post('key', { key }, signal);
    if (current.deleted) return faint('The key has already been deleted.');
    const remove = async () => {
      const written = await post('delete', { key, revision: current.revision });
      go({ view: 'key', key, above, outcome: outcomeOf('Deleted', key, written) });
    };
    return [
      faint(`Version ${count(current.version)} has ${bytes(current.bytes)}. You can undo the deletion until the history is compacted.`),
      h('pre', { class: current.format, tabindex: 0, role: 'region', 'aria-label': 'Value' }, current.text),
      h('div', { class: 'row' }, writeButton('Delete this key', 'danger', status, remove), button('Cancel', () => go({ view: 'key', key, above }))),
    ];
  });
  return [h('h1', null, 'Delete ', mono(key)), body, status];
}

/**
 * Restores the version that a key had at the revision `source`.
 * @param {Place} place
 * @param {Context} context
 */
export function restoreView({ key, source, above }, { go, signal }) {
  const [body, status] = [h('div', { id: 'edit' }), h('div', { role: 'alert' })];
  show(body, signal, async () => {
    const old = await post('key', { key, revision: source }, signal);
    const current = await post('key', { key, format: old.format }, signal);
    const restore = async () => {
      const written = await post('restore', { key, source, revision: current.deleted ? '0' : current.revision });
      go({ view: 'key', key, above, outcome: outcomeOf(`Restored version ${old.version}`, key, written) });
    };
    return [
      sideBySide(current.deleted ? 'no key' : `version ${current.version}`, current.deleted ? '' : current.text, `version ${old.version}`, old.text),
      (old.cut || current.cut) && faint('The comparison is truncated. The whole value is restored.'),
      h('div', { class: 'row' }, writeButton('Restore', 'primary', status, restore), button('Cancel', () => go({ view: 'key', key, above }))),
    ];
  });
  return [h('h1', null, 'Restore ', mono(key)), body, status];
}

/**
 * Deletes all keys with a prefix, once the user has typed the prefix.
 * @param {Place} place
 * @param {Context} context
 */
export function deletePrefixView({ prefix, above }, { go, signal }) {
  const [body, status] = [h('div', { id: 'edit' }), h('div', { role: 'alert' })];
  show(body, signal, async () => {
    const found = await post('review-prefix', { prefix }, signal);
    const typed = dataInput('confirmation', '');
    const confirm = writeButton(`Delete ${plural(found.count, 'key')}`, 'danger', status, async () => {
      const { revision, count: deleted } = await post('delete-prefix', { prefix, confirmation: typed.value, revision: found.revision });
      go({ ...above, outcome: { text: `Deleted ${plural(deleted, 'key')} at revision ${revision}.`, undo: { path: 'restore-prefix', request: { prefix, revision } } } });
    });
    confirm.disabled = true;
    typed.addEventListener('input', () => confirm.toggleAttribute('disabled', typed.value !== prefix));
    return [
      banner('warn', `This deletes ${plural(found.count, 'key')} (${bytes(found.bytes)}). You can undo the deletion until the history is compacted.`),
      h('pre', { tabindex: 0, role: 'region', 'aria-label': 'Keys to delete' },
        found.keys.join('\n'), found.count > found.keys.length && `\n… and ${count(found.count - found.keys.length)} more`),
      form(() => confirm.click(), field('Type the prefix to confirm', typed, true), confirm, button('Cancel', () => go(above))),
    ];
  });
  return [h('h1', null, 'Delete all keys with the prefix ', mono(prefix)), body, status];
}
