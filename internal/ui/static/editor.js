// The view that creates or edits a key. The member compares the bytes that saving would store with the current
// value, and the user reviews that comparison. Saving names the revision with which the edit began. Only the
// separate action that overwrites names a newer one.
import { action } from './action.js';
import { placeLink } from './address.js';
import { codeEditor } from './code.js';
import { sideBySide } from './diff.js';
import { faint, field, fill, form, h, plural } from './dom.js';
import { addedEscapesWarning, hasByteEscape, proposesEscapes, typedKey } from './escapes.js';
import { post, show } from './member.js';
import { draftID } from './memory.js';
import { banner, button, dataInput, keyName } from './parts.js';
import { conflict, finishWrite, mayBeApplied, writeAction } from './write.js';

/** @typedef {import('./address.js').Place} Place */
/** @typedef {import('./memory.js').Draft} Draft */
/** @typedef {import('./parts.js').Context} Context */

/**
 * The member's comparison of a key's current version, which has revision 0 if there is none, with a draft.
 * @typedef {{key: string, revision: string, bytes: number, left: string, right: string, notes?: string[]}} Review
 */

const escapesLabel = 'Backslashes begin escapes';

/**
 * @param {Place} place
 * @param {Context} context
 */
export function editView(place, context) {
  const body = h('div', { id: 'edit' });
  show(body, context.signal, async () => {
    const kept = context.memory.drafts.get(draftID(place));
    if (kept) return [keptDraftBanner(kept, context), editor(kept, context)];
    const base = place.key ? await post('draft', { key: place.key }, context.signal) : { text: '', revision: '0' };
    return editor({ place, base, name: place.key ?? place.prefix ?? '', text: base.text }, context);
  });
  return [h('h1', null, place.key ? ['Edit ', keyName(place.key)] : 'New key'), body];
}

/**
 * @param {Draft} draft
 * @param {Context} context
 */
function keptDraftBanner({ place, base }, { go, memory }) {
  const origin = place.key ? `, not the current value. It is based on revision ${base.revision}` : '';
  return banner('warn', `This is your unsaved draft${origin}.`, button('Discard draft', () => {
    memory.setDraft(draftID(place));
    go(place);
  }));
}

/**
 * Returns the form of editView, and the element for its review.
 * @param {Draft} draft is replaced, never modified, when the user types
 * @param {Context} context
 */
function editor(draft, context) {
  const { place, base } = draft;
  const name = dataInput('key', draft.name, true);
  const text = /** @type {HTMLTextAreaElement} */ (h('textarea', { name: 'value', 'aria-label': 'Value', spellcheck: 'false', autocapitalize: 'off' }));
  const escapes = /** @type {HTMLInputElement} */ (h('input', { type: 'checkbox', name: 'escapes' }));
  const review = h('div', { id: 'review' });
  text.value = draft.text;
  escapes.checked = isEscaped(draft);

  function remember(/** @type {Event} */ event) {
    draft = { ...draft, name: place.key ?? name.value, text: text.value, escaped: event.target === escapes ? escapes.checked : draft.escaped };
    escapes.checked = isEscaped(draft);
    fill(review); // what is saved must be what was reviewed
    const changed = draft.text !== base.text || escapes.checked !== Boolean(base.escaped);
    context.memory.setDraft(draftID(place), changed ? draft : undefined);
  }

  const compare = action('Review changes', context.signal, async () => {
    const reviewed = draft;
    fill(review);
    const current = await post('review', requestOf(reviewed), context.signal);
    if (reviewed !== draft) return;
    fill(review, reviewOf(reviewed, current, context, busy => fields.toggleAttribute('inert', busy)));
    review.scrollIntoView({ block: 'nearest' });
    review.querySelector('.status:not(:empty)')?.scrollIntoView({ block: 'nearest' });
  }, { submit: true });

  function cancel() {
    context.memory.setDraft(draftID(place));
    context.go({ ...place, view: place.key ? 'key' : 'keys' });
  }

  const fields = form(compare.start, !place.key && field('Key', name), field('Value', codeEditor(text)),
    h('label', { class: 'check' }, escapes, `${escapesLabel}: \\xff is one byte, \\x0d a carriage return, and \\\\ one backslash`),
    h('div', { class: 'row' }, compare.button, button('Cancel', cancel)));
  fields.classList.add('stack');
  fields.addEventListener('input', remember);
  return [fields, compare.status, review];
}

/** @param {Draft} draft */
const isEscaped = draft => draft.escaped ?? proposesEscapes(draft.base, draft.text);

/** @param {Draft} draft */
function requestOf(draft) {
  const { place, base, name, text } = draft;
  return { key: place.key ?? typedKey(name, place.prefix ?? ''), text, escaped: isEscaped(draft), crlf: base.crlf };
}

/**
 * Returns the review of a draft, with the buttons that save it.
 * @param {Draft} draft
 * @param {Review} reviewed
 * @param {Context} context
 * @param {(busy: boolean) => void} lock keeps the user from typing during a write
 */
function reviewOf(draft, reviewed, context, lock) {
  if (hasSameValue(reviewed)) return faint('The key already has this value.');
  const { key } = reviewed;
  const changes = h('div', null, describeChanges(draft, reviewed));
  const keyPlace = { view: 'key', key, separator: draft.place.separator };
  let uncertain = false; // an earlier save may have been applied

  function discardDraft() {
    const id = draftID(draft.place);
    if (context.memory.drafts.get(id) === draft) context.memory.setDraft(id);
  }

  // put writes the draft if the key's revision is the given one, and otherwise returns what `rejected` does.
  async function put(/** @type {string} */ revision, /** @type {(current: Review) => any} */ rejected) {
    lock(true);
    try {
      const written = await post('put', { ...requestOf(draft), revision });
      discardDraft();
      return finishWrite('Saved', keyPlace, written, context);
    } catch (error) {
      uncertain ||= mayBeApplied(error);
      const current = error.status === conflict && await post('review', requestOf(draft), context.signal).catch(() => undefined);
      if (!current) throw error;
      if (!hasSameValue(current)) return rejected(current);
      discardDraft();
      return context.go({ ...keyPlace, report: `The key already has your text, saved at revision ${current.revision}.` });
    } finally {
      lock(false);
    }
  }

  // The new button is at the right edge, away from the pointer, and does not get the focus. If it fails, it is not
  // replaced by one for the next version, which a second click would reach.
  function offerOverwrite(/** @type {Review} */ current) {
    fill(changes, describeChanges(draft, current));
    const changedAgain = () => banner('warn', 'Not saved: the key has changed again. Choose Review changes to see how.');
    const text = current.revision === '0' ? 'Create the key again' : `Overwrite revision ${current.revision}`;
    const overwrite = writeAction(text, key, context, () => put(current.revision, changedAgain), { kind: 'danger' });
    const version = current.revision !== '0' && placeLink(`Open revision ${current.revision}`, { ...keyPlace, revision: current.revision }, context.go);
    return [banner('warn', [describeConflict(draft, current, uncertain), ' ', version], overwrite.button), overwrite.status];
  }

  const save = writeAction('Save', key, context, () => put(draft.base.revision, offerOverwrite), { kind: 'primary' });
  if (reviewed.revision !== draft.base.revision) fill(save.status, offerOverwrite(reviewed));
  return [changes, h('div', { class: 'row' }, save.button), save.status];
}

/** @param {Review} review */
const hasSameValue = review => review.revision !== '0' && review.left === review.right;

/**
 * @param {Draft} draft
 * @param {Review} review
 */
function describeChanges(draft, review) {
  const { place, base, name, text } = draft;
  const { key, escaped } = requestOf(draft);
  const exists = review.revision !== '0';
  const before = review.revision === base.revision ? base.text : review.left; // A comparison escapes CRLF.
  const breaksJSON = /^\s*[[{]/.test(before) && isJSON(before) && !isJSON(text);
  return [
    h('h2', null, exists ? 'Changes to ' : 'Create ', keyName(review.key)),
    sideBySide(exists && `revision ${review.revision}`, 'your text', review),
    faint(`The new value has ${plural(review.bytes, 'byte')}.`),
    key === name ? addedEscapesWarning(place.key ?? place.prefix ?? '', name) : faint('The name is stored as you typed it. Names are shown with each backslash doubled.'),
    escaped ? addedEscapesWarning(base.escaped ? base.text : '', text, base.escaped ? undefined : `clear “${escapesLabel}”`)
      : hasByteEscape(text) && banner('warn', `Backslashes in the value are stored as you typed them. To store a byte such as \\xff, select “${escapesLabel}”.`),
    breaksJSON && banner('warn', 'The current value is valid JSON, but your text is not.'),
  ];
}

/**
 * @param {Draft} draft
 * @param {Review} current
 * @param {boolean} uncertain an earlier save may have been applied
 */
function describeConflict({ place }, { revision }, uncertain) {
  if (revision === '0') return 'Not saved: this key has been deleted. Your text is kept. A new key would have no lease.';
  const cause = uncertain ? `this key was written at revision ${revision}, possibly by your earlier attempt`
    : place.key ? `another client wrote this key at revision ${revision}` : 'this key already exists';
  return `Not saved: ${cause}. Your text is kept, and is compared with that version above.`;
}

/** @param {string} text */
function isJSON(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}
