// The views that change keys. Each shows what will change before it writes, and each write names the
// revision that the user has seen, so the member rejects it if another client has written since.
import { codeBlock, codeEditor } from './code.js';
import { sideBySide } from './diff.js';
import { bytes, count, faint, field, fill, form, h, plural, refused } from './dom.js';
import { post, show } from './member.js';
import { banner, button, dataInput, keyName, mono } from './parts.js';

/** @typedef {import('./parts.js').Context} Context */

/**
 * A value as text that the member converts back to exactly the same bytes. If `escaped` is set,
 * backslashes are doubled and other bytes may be written as \xff. If `crlf` is set, each newline
 * stands for CRLF. Revision 0 means that the key does not exist. `key` is the key's name as it is shown.
 * @typedef {{text: string, escaped?: boolean, crlf?: boolean, revision: string, key?: string}} Draft
 */

/**
 * The report of a write, and the request that undoes it.
 * @typedef {{text: string, undo?: {path: string, request: object}}} Outcome
 */

/** @typedef {{view: string, key?: string, prefix?: string, source?: string, separator?: string, outcome?: Outcome}} Place */

const notFound = 404;
const conflict = 409;

const unknownOutcome = 'The member\'s response did not arrive, so the change may or may not have been applied. It is safe to try again.';
const conflictAfterUnknown = 'Nothing was changed this time, because the data has changed, possibly through your earlier attempt. Open the view again to see the current data.';

/**
 * Reports whether a write that failed with an error may have been applied nevertheless.
 * @param {{silent?: boolean, status?: number}} error
 */
const mayBeApplied = error => error.silent === true || error.status === 503;

/** @param {string} text */
function isJSON(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/**
 * Returns a warning that says how the escapes that the user has added will be stored, if there are
 * any. Pasted text such as C:\x86 contains them by accident.
 * @param {string} before
 * @param {string} after
 */
function addedEscapesWarning(before, after) {
  /** @type {Map<string, number>} */
  const added = new Map();
  const pattern = /\\\\|\\x[0-9a-fA-F]{2}/g;
  for (const escape of after.match(pattern) ?? []) added.set(escape, (added.get(escape) ?? 0) + 1);
  for (const escape of before.match(pattern) ?? []) added.set(escape, (added.get(escape) ?? 0) - 1);
  const meanings = [...added].filter(([, n]) => n > 0).map(([escape]) => `${escape} as ${escape[1] === 'x' ? `the byte 0${escape.slice(1)}` : 'one backslash'}`);
  return meanings.length > 0 && banner('warn', `Saving stores ${meanings.join(', ')}. To store text literally, double each backslash.`);
}

/**
 * Returns the key that a typed name stands for. A name has the escapes with which keys are shown. If any
 * backslash in it begins no such escape, as in a pasted tools\x64\path, all of them are meant literally.
 * @param {string} typed
 * @param {string} prefix the folder that was filled in, which is already escaped
 */
function typedKey(typed, prefix) {
  const folder = typed.startsWith(prefix) ? prefix : '';
  const name = typed.slice(folder.length);
  const literal = name.replace(/\\\\|\\x([0189a-fA-F][0-9a-fA-F]|20|7[fF])/g, '').includes('\\');
  return folder + (literal ? name.replaceAll('\\', '\\\\') : name);
}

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
  let uncertain = false; // an earlier attempt may have been applied
  const element = /** @type {HTMLButtonElement} */ (button(text, async () => {
    element.disabled = true;
    fill(status);
    await write().catch(error => {
      if (error.silent) fill(status, banner('warn', unknownOutcome));
      else fill(status, uncertain && error.status === conflict ? banner('warn', conflictAfterUnknown) : refused(error));
      uncertain ||= mayBeApplied(error);
    });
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
  return [h('h1', null, place.key ? ['Edit ', keyName(place.key)] : 'New key'), body];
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
  const text = /** @type {HTMLTextAreaElement} */ (h('textarea', { name: 'value', 'aria-label': 'Value', spellcheck: 'false', autocapitalize: 'off' }));
  const escapes = faint('This value has bytes that a text field cannot hold. They are written as \\xff, a carriage return as \\x0d, and a backslash as \\\\.');
  const [review, status] = [h('div', { id: 'review' }), h('div', { role: 'alert' })];
  let uncertain = false; // an earlier save may have been applied
  text.value = unsaved.get(id)?.text ?? base.text;
  escapes.toggleAttribute('hidden', !base.escaped);
  const code = codeEditor(text);
  const chosenKey = () => place.key ?? typedKey(name.value, place.prefix ?? '');

  function remember() {
    fill(review); // what is saved must be what was reviewed
    if (text.value === base.text) unsaved.delete(id);
    else unsaved.set(id, { base, text: text.value });
  }

  function compare() {
    const exists = base.revision !== '0';
    const breaksJSON = /^\s*[[{]/.test(base.text) && isJSON(base.text) && !isJSON(text.value);
    fill(status);
    if (exists && text.value === base.text) fill(review, faint('The value is unchanged.'));
    else fill(review, h('h2', null, exists ? 'Changes to ' : 'Create ', keyName(base.key ?? chosenKey())),
      chosenKey() !== name.value && faint('The name is stored as you typed it. Names are shown with each backslash doubled.'),
      !place.key && chosenKey() === name.value && addedEscapesWarning(place.prefix ?? '', name.value),
      sideBySide(exists ? `revision ${base.revision}` : 'no key', base.text, 'your text', text.value),
      base.escaped && addedEscapesWarning(base.text, text.value),
      breaksJSON && banner('warn', 'The current value is valid JSON, but your text is not.'), writeButton('Save', 'primary', status, save));
    review.scrollIntoView({ block: 'nearest' });
  }

  // rebase compares the user's text with the key's current version. It does nothing and returns false
  // if the user has changed the name meanwhile.
  async function rebase() {
    const key = chosenKey();
    const current = await post('draft', { key, escaped: base.escaped }, signal);
    if (key !== chosenKey()) return false;
    if (current.escaped && !base.escaped) text.value = text.value.replaceAll('\\', '\\\\');
    code.redraw();
    base = current.revision === '0' ? { ...current, crlf: base.crlf } : current;
    escapes.toggleAttribute('hidden', !base.escaped);
    remember();
    compare();
    return true;
  }

  async function reviewNewKey() {
    try {
      if (await rebase() && base.revision !== '0') fill(status, banner('warn', 'This key already exists. Saving replaces its value.'));
    } catch (error) {
      fill(status, refused(error));
    }
  }

  function describeConflict() {
    if (base.revision === '0') return 'Not saved: another client has deleted this key. Your text is kept. Saving again creates the key without a lease.';
    const cause = uncertain
      ? `this key was written at revision ${base.revision}, possibly by your earlier attempt`
      : `another client wrote this key at revision ${base.revision}`;
    return `Not saved: ${cause}. Your text is kept. Saving again replaces that version.`;
  }

  /**
   * @param {string} key
   * @param {Outcome} outcome
   */
  function finish(key, outcome) {
    unsaved.delete(id);
    if (!signal.aborted) go({ view: 'key', key, separator: place.separator, outcome });
  }

  async function save() {
    const key = chosenKey();
    try {
      finish(key, outcomeOf('Saved', key, await post('put', { key, text: text.value, escaped: base.escaped, crlf: base.crlf, revision: base.revision })));
    } catch (error) {
      uncertain ||= mayBeApplied(error);
      if (error.status !== conflict) throw error;
      if (!await rebase()) return;
      if (base.revision !== '0' && base.text === text.value) finish(key, { text: `The key already has your text, saved at revision ${base.revision}.` });
      else fill(status, banner('warn', describeConflict()));
    }
  }

  function cancel() {
    unsaved.delete(id);
    go({ view: place.key ? 'key' : 'keys', key: place.key, prefix: place.prefix, separator: place.separator });
  }

  text.addEventListener('input', remember);
  name.addEventListener('input', () => {
    base = { text: '', escaped: base.escaped, revision: '0' };
    remember();
  });
  const fields = form(place.key ? compare : reviewNewKey, !place.key && field('Key', name), field('Value', code.element), escapes,
    h('div', { class: 'row' }, h('button', null, 'Review changes'), button('Cancel', cancel)));
  fields.classList.add('stack');
  return [fields, status, review];
}

/**
 * Deletes a key.
 * @param {Place} place
 * @param {Context} context
 */
export function deleteView({ key, separator }, { go, signal }) {
  const [body, status] = [h('div', { id: 'edit' }), h('div', { role: 'alert' })];
  show(body, signal, async () => {
    const current = await post('key', { key }, signal);
    if (current.deleted) return faint('The key has already been deleted.');
    const remove = async () => {
      const written = await post('delete', { key, revision: current.revision });
      go({ view: 'key', key, separator, outcome: outcomeOf('Deleted', key, written) });
    };
    return [
      faint(`Version ${count(current.version)} has ${bytes(current.size)}. You can undo the deletion until the history is compacted.`),
      codeBlock(current.text, current.format),
      h('div', { class: 'row' }, writeButton('Delete this key', 'danger', status, remove), button('Cancel', () => go({ view: 'key', key, separator }))),
    ];
  });
  return [h('h1', null, 'Delete ', keyName(key)), body, status];
}

/**
 * Restores the version that a key had at the revision `source`.
 * @param {Place} place
 * @param {Context} context
 */
export function restoreView({ key, source, separator }, { go, signal }) {
  const [body, status] = [h('div', { id: 'edit' }), h('div', { role: 'alert' })];
  show(body, signal, async () => {
    const old = await post('key', { key, revision: source }, signal);
    const current = await post('key', { key, format: old.format }, signal).catch(error => {
      if (error.status !== notFound) throw error;
      return { deleted: true }; // too long ago for its last version to be found
    });
    const restore = async () => {
      const written = await post('restore', { key, source, revision: current.deleted ? '0' : current.revision });
      go({ view: 'key', key, separator, outcome: outcomeOf(`Restored version ${old.version}`, key, written) });
    };
    return [
      sideBySide(current.deleted ? 'no key' : `version ${current.version}`, current.deleted ? '' : current.text, `version ${old.version}`, old.text),
      (old.cut || current.cut) && faint('The comparison is truncated. The whole value is restored.'),
      h('div', { class: 'row' }, writeButton('Restore', 'primary', status, restore), button('Cancel', () => go({ view: 'key', key, separator }))),
    ];
  });
  return [h('h1', null, 'Restore ', keyName(key)), body, status];
}

/**
 * Deletes all keys with a prefix, once the user has typed the prefix.
 * @param {Place} place
 * @param {Context} context
 */
export function deletePrefixView({ prefix, separator }, { go, signal }) {
  const [body, status] = [h('div', { id: 'edit' }), h('div', { role: 'alert' })];
  show(body, signal, async () => {
    const found = await post('review-prefix', { prefix }, signal);
    const typed = dataInput('confirmation', '');
    const confirm = writeButton(`Delete ${plural(found.count, 'key')}`, 'danger', status, async () => {
      const { revision, count: deleted } = await post('delete-prefix', { prefix, confirmation: typed.value, revision: found.revision });
      go({ view: 'keys', prefix, separator, outcome: { text: `Deleted ${plural(deleted, 'key')} at revision ${revision}.`, undo: { path: 'restore-prefix', request: { prefix, revision } } } });
    });
    confirm.disabled = true;
    typed.addEventListener('input', () => confirm.toggleAttribute('disabled', typed.value !== prefix));
    return [
      banner('warn', `This deletes ${plural(found.count, 'key')} (${bytes(found.bytes)}). You can undo the deletion until the history is compacted.`),
      h('pre', { tabindex: 0, role: 'region', 'aria-label': 'Keys to delete' },
        found.keys.join('\n'), found.count > found.keys.length && `\n… and ${count(found.count - found.keys.length)} more`),
      form(() => confirm.click(), field('Type the prefix to confirm', typed, true), confirm, button('Cancel', () => go({ view: 'keys', prefix, separator }))),
    ];
  });
  return [h('h1', null, 'Delete all keys with the prefix ', mono(prefix)), body, status];
}
