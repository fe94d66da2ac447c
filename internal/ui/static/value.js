// Copying and downloading a value. Both use the stored bytes, because the text that is shown may be
// reformatted, escaped or truncated.
import { fill, h } from './dom.js';
import { post } from './member.js';
import { button } from './parts.js';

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
 */
export function valueButtons(key, { revision, binary }) {
  const status = h('span', { role: 'status' });
  const run = (/** @type {(bytes: Uint8Array<ArrayBuffer>) => any} */ use, /** @type {string} */ report) => async () => {
    try {
      await use(await storedValue(key, revision));
      const note = h('span', { class: 'well' }, report);
      fill(status, note);
      setTimeout(() => note.remove(), reportTime);
    } catch (error) {
      fill(status, h('span', { class: 'wrong' }, error.message));
    }
  };
  const decoder = new TextDecoder('utf-8', { ignoreBOM: true });
  return h('div', { class: 'row' }, status,
    !binary && button('Copy', run(bytes => copy(decoder.decode(bytes)), 'Copied')),
    button('Download', run(bytes => download(key, bytes), '')));
}
