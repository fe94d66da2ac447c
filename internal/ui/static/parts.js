// Elements and types that several views share.
import { placeLink } from './address.js';
import { h } from './dom.js';

/**
 * What the frame passes to every view.
 * @typedef {object} Context
 * @property {(place: import('./address.js').Place) => void} go opens another view
 * @property {(fields: object) => void} amend adds to the place, so that Back returns to the same state
 * @property {import('./memory.js').Memory} memory
 * @property {{member: string, user: string, admin: boolean}} visitor
 * @property {AbortSignal} signal is aborted when the user leaves the view
 */

/** @typedef {'well' | 'warn' | 'wrong' | 'faint' | 'accent'} Tone */

/**
 * Returns text in the font for data.
 * @param {...any} text
 */
export const mono = (...text) => h('span', { class: 'key' }, text);

/**
 * Returns a short colored label.
 * @param {Tone} tone
 * @param {string} text
 */
export const badge = (tone, text) => h('span', { class: `badge ${tone}` }, text);

/**
 * Returns a prominent message, optionally with buttons.
 * @param {Tone} tone
 * @param {any} text
 * @param {...any} buttons
 */
export const banner = (tone, text, ...buttons) => h('div', { class: `banner ${tone}` }, h('span', null, text), h('div', { class: 'row' }, buttons));

/**
 * Returns the placeholder for a list without entries.
 * @param {string} text
 */
export const empty = text => h('p', { class: 'empty' }, text);

/**
 * Returns a button that does not submit a form. It ignores the second click of a double click, which may have been
 * meant for the previous view. For a button that starts a request, see action.js.
 * @param {string} text
 * @param {(event: Event) => void} onclick
 * @param {'primary' | 'danger'} [kind]
 */
export const button = (text, onclick, kind) =>
  h('button', { type: 'button', class: kind, onclick: (/** @type {MouseEvent} */ event) => event.detail > 1 || onclick(event) }, text);

/**
 * Returns a view's heading with its actions beside it.
 * @param {Element} heading
 * @param {...any} actions
 */
export const title = (heading, ...actions) => h('div', { class: 'title' }, heading, h('div', { class: 'row' }, actions));

/**
 * Returns an input for a key or other data, which the browser must not correct.
 * @param {string} name
 * @param {string} value
 * @param {boolean} [required]
 */
export const dataInput = (name, value, required = false) => /** @type {HTMLInputElement} */ (
  h('input', { name, value, required, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' }));

/**
 * Returns the name of a key or folder for use in a link. Leading and trailing spaces are spelled
 * out, because they could be neither seen nor announced.
 * @param {string} name
 * @param {boolean} [folder]
 */
export const keyName = (name, folder) => h('span', { class: folder ? 'key folder' : 'key' }, name.replace(/^ +| +$/g, spaces => '\\x20'.repeat(spaces.length)));

/**
 * Returns links to the folders that contain a key.
 * @param {string} key
 * @param {string} separator
 * @param {Context['go']} go
 */
export function breadcrumbs(key, separator, go) {
  const folderLink = (/** @type {any} */ text, /** @type {string} */ prefix) => placeLink(text, { view: 'keys', prefix, separator }, go);
  const links = [folderLink('All keys', '')];
  let start = 0;
  for (const { 0: character, index } of key.matchAll(/\\x..|\\\\|./gsu)) { // an escape is never split
    const end = index + separator.length;
    if (index === 0 || index < start || end >= key.length || separator.length < character.length || !key.startsWith(separator, index)) continue;
    links.push(folderLink(keyName(key.slice(start, end)), key.slice(0, end)));
    start = end;
  }
  return h('nav', { 'aria-label': 'Parent folders', class: 'row crumbs' }, links);
}

/**
 * Returns a link that opens a key.
 * @param {string} key
 * @param {Context['go']} go
 */
export const keyLink = (key, go) => placeLink(keyName(key), { view: 'key', key }, go);

/**
 * Returns a wide table in a region that scrolls sideways, also by keyboard.
 * @param {Element} table
 */
export const listing = table => h('div', { class: 'scroll listing', tabindex: 0, role: 'group', 'aria-label': table.getAttribute('aria-label') }, table);
