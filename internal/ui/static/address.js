// The addresses of views. They use only the fragment, which browsers send neither to servers nor in
// referrers.
import { h } from './dom.js';

/**
 * What a view shows. The history keeps all of it, and an address only the view and the fields in `defaults`.
 * @typedef {{view: string} & Record<string, any>} Place
 */

/** The fields of an address, each with the value that is left out. */
const defaults = { key: '', revision: '0', prefix: '', separator: '/', from: '', filter: '' };

/** The views that an address can open, besides a key's. No address opens a view that writes. */
export const tabs = {
  cluster: 'Cluster', backup: 'Backup', usage: 'Usage', keys: 'Keys', search: 'Search', leases: 'Leases', locks: 'Locks',
  access: 'Users and roles',
};

const maxAddress = 100_000; // characters; browsers reject much longer addresses

/**
 * Returns the address of a place. A view that writes has the address of its key or folder.
 * @param {Place} place
 */
export function addressOf(place) {
  const view = Object.hasOwn(tabs, place.view) ? place.view : 'keys';
  const implied = view === 'keys' && (place.key || place.prefix);
  const fields = new URLSearchParams(implied ? {} : { view });
  for (const [name, omitted] of Object.entries(defaults)) {
    if ((place[name] ?? omitted) !== omitted) fields.set(name, place[name]);
  }
  const address = `#${fields}`.replace(/%2F|%3A/g, decodeURIComponent).replaceAll('+', '%20');
  return address.length > maxAddress ? `#view=${view}` : address;
}

/**
 * Returns the place that an address names.
 * @param {string} address a fragment, with its #
 * @returns {Place}
 */
export function placeOf(address) {
  const fields = new URLSearchParams(address.slice(1).replaceAll('+', '%2B')); // A typed plus sign is not a space.
  const place = Object.fromEntries([...fields].filter(([name]) => Object.hasOwn(defaults, name)));
  const view = fields.get('view') ?? (fields.has('prefix') ? 'keys' : '');
  if (place.key) return { ...place, view: 'key' };
  return { ...place, view: Object.hasOwn(tabs, view) ? view : 'cluster' };
}

/**
 * Returns the secret of a sign-in link, or an empty string if the address is not such a link.
 * @param {string} address a fragment, with its #
 */
export const secretOf = address => address.includes('=') ? '' : address.slice(1);

/**
 * Returns a link to a place. A click with a modifier key is left to the browser, which opens a tab or a window.
 * @param {any} text
 * @param {Place} place
 * @param {(place: Place) => void} go
 * @param {object} [attributes]
 */
export function placeLink(text, place, go, attributes) {
  const onclick = (/** @type {MouseEvent} */ event) => {
    if (event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    go(place);
  };
  return h('a', { ...attributes, href: addressOf(place), onclick }, text);
}
