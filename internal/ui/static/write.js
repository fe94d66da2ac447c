// What all writes share: their buttons, their reports and their undo.
import { action } from './action.js';
import { count, fill, h, plural, refill, refused } from './dom.js';
import { post } from './member.js';
import { draftID } from './memory.js';
import { banner, button, keyName } from './parts.js';

/** @typedef {import('./address.js').Place} Place */
/** @typedef {import('./memory.js').Undo} Undo */
/** @typedef {import('./parts.js').Context} Context */

/** The status of a write that the member has rejected because of another write. */
export const conflict = 409;

const unknownOutcome = 'The member\'s response did not arrive, so the change may or may not have been applied. It is safe to try again.';
const conflictAfterUnknown = 'Nothing was changed this time, because the data has changed, possibly through your earlier attempt. Open the view again to see the current data.';

/**
 * Reports whether a write that failed with an error may have been applied nevertheless.
 * @param {{silent?: boolean, uncertain?: boolean}} error
 */
export const mayBeApplied = error => error.silent === true || error.uncertain === true;

/**
 * Returns an action that writes. If it fails after the user has left the view, `pending` reports that.
 * @param {string} text
 * @param {string} subject the key or prefix
 * @param {Context} context
 * @param {() => Promise<any>} write
 * @param {Parameters<typeof action>[3]} [options]
 */
export function writeAction(text, subject, { memory, signal }, write, options) {
  let uncertain = false; // an earlier attempt may have been applied
  return action(text, signal, () => write().catch(error => {
    const warning = error.silent ? unknownOutcome : uncertain && error.status === conflict && conflictAfterUnknown;
    uncertain ||= mayBeApplied(error);
    if (signal.aborted && !error.signedOut) memory.setFailures([...memory.failures, `${text} (${subject}): ${warning || error.message}`]);
    return warning ? banner('warn', warning) : refused(error);
  }), options);
}

/**
 * Remembers how to undo a write to one key, and opens that key.
 * @param {string} text says what was done
 * @param {Place} place
 * @param {{revision: string, deleted?: boolean}} written
 * @param {Context} context
 */
export function finishWrite(text, { key, separator }, { revision, deleted }, { go, memory }) {
  const request = { key, source: String(BigInt(revision) - 1n), ...deleted ? { absent: revision } : { revision } };
  memory.addUndo({ text: `${text} at revision ${revision}.`, request });
  go({ view: 'key', key, separator });
}

/**
 * Returns the report of a change, with the button that undoes it.
 * @param {Undo} undo
 * @param {Place} place
 * @param {Context} context
 */
function undoBanner(undo, place, context) {
  const { key, prefix } = undo.request;
  const run = async (/** @type {boolean} */ partial) => {
    const { restored, skipped } = await post(key ? 'restore' : 'restore-prefix', { ...undo.request, partial }, undefined, true);
    const report = key ? 'The change was undone.' : `Restored ${plural(restored, 'key')}.`;
    context.memory.removeUndo(undo);
    context.go({ ...place, report: skipped ? `${report} Skipped ${count(skipped)} that changed after the deletion or whose lease has ended.` : report });
  };
  const offerTheRest = (/** @type {Error & {status?: number}} */ error) => {
    if (key || error.status !== conflict || context.signal.aborted) throw error;
    const rest = writeAction('Restore the other keys', prefix, context, () => run(true));
    return [banner('warn', error.message, rest.button), rest.status];
  };
  const all = writeAction('Undo', key ?? prefix, context, () => run(false).catch(offerTheRest));
  const dismiss = button('Dismiss', () => all.button.disabled || context.memory.removeUndo(undo)); // A running undo must show its outcome.
  return h('div', null, banner('well', undo.text, all.button, dismiss), all.status);
}

/**
 * Returns the report that a place carries, and the user's changes to its key or within its folder that can be undone.
 * @param {Place} place
 * @param {Context} context
 */
export function outcomes(place, context) {
  const { key, prefix = '', report } = place;
  const subject = (/** @type {Undo} */ { request }) => request.key ?? request.prefix;
  const element = h('div', { id: 'outcome', role: 'status' });
  const draw = () => {
    const undos = context.memory.undos.filter(undo => key ? undo.request.key === key : subject(undo).startsWith(prefix));
    const own = undos.find(undo => key || undo.request.prefix === prefix);
    const others = undos.filter(undo => undo !== own);
    const open = element.querySelector('details')?.open ?? false;
    fill(element, report && banner('well', report), own && undoBanner(own, place, context),
      others.length > 0 && h('details', { open }, h('summary', null, `Your changes in this folder (${others.length})`),
        others.map(undo => [h('p', null, keyName(subject(undo))), undoBanner(undo, place, context)])));
  };
  context.memory.addEventListener('undos', draw, { signal: context.signal });
  draw();
  return element;
}

/**
 * Returns the notices above every view: writes that failed after the user had left their view, and the drafts of other views.
 * @param {Place} place
 * @param {Context} context
 */
export function pending(place, { go, memory, signal }) {
  const element = h('div', { id: 'pending', role: 'status' });
  const shown = place.view === 'edit' && draftID(place);
  const draw = () => refill(element,
    memory.failures.map(text => banner('wrong', text, button('Dismiss', () => memory.setFailures(memory.failures.filter(other => other !== text))))),
    [...memory.drafts].filter(([id]) => id !== shown).map(([id, draft]) =>
      banner('warn', ['You have an unsaved draft of ', draft.place.key ? '' : 'the new key ', keyName(draft.name), '.'],
        button('Continue editing', () => go(draft.place)), button('Discard draft', () => memory.setDraft(id)))));
  memory.addEventListener('pending', draw, { signal });
  draw();
  return element;
}
