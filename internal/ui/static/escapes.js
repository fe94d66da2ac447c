// When the backslashes in a typed name or value begin escapes. The member converts the escapes to bytes.
import { banner } from './parts.js';

const escapes = /\\\\|\\x[0-9a-fA-F]{2}/g;
const unprintable = /^\\x([0189a-f].|7f)$/i;
const windowsPath = /\b[a-z]:\\x/i;

/** @param {string} text */
const escapesIn = text => /** @type {string[]} */ (text.match(escapes) ?? []);

/** @param {string} text */
const hasBareBackslash = text => text.replace(escapes, '').includes('\\');

/**
 * Reports whether a text has something like \xff.
 * @param {string} text
 */
export const hasByteEscape = text => escapesIn(text).some(escape => unprintable.test(escape));

/**
 * Reports whether the editor proposes to treat the backslashes in a value as escapes. It does so if the user has
 * written an unprintable byte as an escape and doubled every other backslash, which is never so in valid JSON.
 * @param {import('./memory.js').Base} base
 * @param {string} text
 */
export const proposesEscapes = (base, text) => base.escaped === true
  || hasByteEscape(text) && !hasByteEscape(base.text) && !hasBareBackslash(text) && !windowsPath.test(text);

/**
 * Returns the key that a typed name stands for. A name has the escapes with which keys are shown. If any
 * backslash in it begins no escape, as in a pasted tools\x64\path, all of them are meant literally.
 * @param {string} typed
 * @param {string} prefix the folder that was filled in, which is already escaped
 */
export function typedKey(typed, prefix) {
  const folder = typed.startsWith(prefix) ? prefix : '';
  const name = typed.slice(folder.length);
  return folder + (hasBareBackslash(name) ? name.replaceAll('\\', '\\\\') : name);
}

/**
 * Returns a warning that says how the escapes that the user has added will be stored, if there are
 * any. Pasted text such as bin\x86 contains them by accident.
 * @param {string} before
 * @param {string} after
 * @param {string} remedy how to store the text literally
 */
export function addedEscapesWarning(before, after, remedy = 'double each backslash') {
  /** @type {Map<string, number>} */
  const added = new Map();
  for (const escape of escapesIn(after)) added.set(escape, (added.get(escape) ?? 0) + 1);
  for (const escape of escapesIn(before)) added.set(escape, (added.get(escape) ?? 0) - 1);
  const meanings = [...added].filter(([, n]) => n > 0).map(([escape]) => `${escape} as ${escape[1] === 'x' ? `the byte 0${escape.slice(1)}` : 'one backslash'}`);
  return meanings.length > 0 && banner('warn', `Saving stores ${meanings.join(', ')}. To store text literally, ${remedy}.`);
}
