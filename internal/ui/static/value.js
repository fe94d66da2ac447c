// Copying and downloading a value. Both use the stored bytes, because the text that is shown may be
// reformatted, escaped or truncated.
import { action } from './action.js';
import { h } from './dom.js';
import { post } from './member.js';

const reportTime = 4000; // milliseconds for which a success is shown
const downloadTime = 60_000; // milliseconds that the browser has to start a download

/**
 * @param {string} key
 * @param {string} revision
 */
async function storedValue(key, revision) {
  const { value } = await post('value', { key, revision });
  return Uint8Array.from(atob(value ?? ''), character => character.charCodeAt(0));
}

/** @param {string} text */
async function copy(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  // Without TLS, browsers offer only the older interface, except on localhost.
  const supply = (/** @type {ClipboardEvent} */ event) => {
    event.clipboardData.setData('text/plain', text);
    event.preventDefault();
  };
  document.addEventListener('copy', supply);
  const copied = document.execCommand('copy');
  document.removeEventListener('copy', supply);
  if (!copied) throw new Error('The browser does not allow copying. Download the value instead.');
}

/**
 * @param {string} key
 * @param {Uint8Array<ArrayBuffer>} bytes
 */
function download(key, bytes) {
  const href = URL.createObjectURL(new Blob([bytes], { type: 'application/octet-stream' }));
  const name = key.split('/').findLast(part => part) ?? 'value';
  /** @type {HTMLElement} */ (h('a', { href, download: name })).click();
  setTimeout(() => URL.revokeObjectURL(href), downloadTime);
}

/**
 * Returns the buttons that copy and download a version of a key. A binary value can only be downloaded.
 * @param {string} key
 * @param {{revision: string, binary?: boolean}} version
 * @param {AbortSignal} signal is aborted when the version is no longer shown
 */
export function valueButtons(key, { revision, binary }, signal) {
  const copying = action('Copy', signal, async () => {
    await copy(new TextDecoder('utf-8', { ignoreBOM: true }).decode(await storedValue(key, revision)));
    const note = h('span', { class: 'well' }, 'Copied');
    setTimeout(() => note.remove(), reportTime);
    return note;
  });
  const downloading = action('Download', signal, async () => download(key, await storedValue(key, revision)));
  return h('div', { class: 'row' }, copying.status, downloading.status, !binary && copying.button, downloading.button);
}
