// The characters in which two versions of a line differ.
import { count, h } from './dom.js';
import { diffArrays } from './third_party/jsdiff/diff/array.js';

/** @typedef {{same: string} | {before: string, after: string}} Segment */

const maxEdits = 200; // words; beyond that, everything between the first and the last change is marked
const around = 40; // unchanged characters that are shown beside a change

const graphemes = new Intl.Segmenter();

/**
 * Splits a line into words, flags, and other characters with their modifiers.
 * @param {string} line
 */
const words = line => line.match(/[\p{L}\p{M}\p{N}_]+|\p{RI}{2}|[^](\p{M}|\p{Emoji_Modifier}|\u200d\p{Extended_Pictographic})*/gu) ?? [];

/**
 * Returns the offset at which the character that contains an offset begins, or with `after` ends. No mark
 * may split an emoji or separate a letter from its accent.
 * @param {string} text
 * @param {number} offset
 * @param {boolean} [after]
 */
function boundary(text, offset, after) {
  const found = graphemes.segment(text).containing(offset);
  if (!found || found.index === offset) return offset;
  return after ? found.index + found.segment.length : found.index;
}

/**
 * Separates a change from the characters that both sides begin and end with.
 * @param {string} before
 * @param {string} after
 * @returns {Segment[]}
 */
function narrow(before, after) {
  const shorter = Math.min(before.length, after.length);
  let head = 0;
  let tail = 0;
  while (head < shorter && before[head] === after[head]) head++;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail++;
  head = Math.min(...[before, after].map(text => boundary(text, head)));
  tail = Math.min(...[before, after].map(text => text.length - boundary(text, text.length - tail, true)));
  return [
    { same: before.slice(0, head) },
    { before: before.slice(head, before.length - tail), after: after.slice(head, after.length - tail) },
    { same: before.slice(before.length - tail) },
  ];
}

/**
 * Compares two lines word by word, because unrelated words have letters in common by chance.
 * @param {string} before
 * @param {string} after
 * @returns {Segment[]}
 */
function segments(before, after) {
  const changes = diffArrays(words(before), words(after), { maxEditLength: maxEdits });
  if (!changes) return narrow(before, after);
  const found = [];
  let removed = '';
  let added = '';
  for (const change of [...changes, { value: [] }]) {
    const text = change.value.join('');
    if (change.removed) {
      removed += text;
    } else if (change.added) {
      added += text;
    } else {
      if (removed || added) found.push(...narrow(removed, added));
      found.push({ same: text });
      removed = added = '';
    }
  }
  return found;
}

/**
 * Returns unchanged text, without its middle if it is long.
 * @param {string} text
 */
function shortened(text) {
  if (text.length < 4 * around) return text;
  const start = boundary(text, around);
  const end = boundary(text, text.length - around);
  const omitted = [...text.slice(start, end)].length;
  return [text.slice(0, start), h('span', { class: 'omitted' }, `… ${count(omitted)} unchanged characters …`), text.slice(end)];
}

/**
 * Returns the contents of the two lines, with the changed characters marked.
 * @param {string} before
 * @param {string} after
 */
export function markChanges(before, after) {
  const parts = segments(before, after);
  return ['before', 'after'].map(side => parts.map(part => 'same' in part ? shortened(part.same) : part[side] && h('mark', null, part[side])));
}
