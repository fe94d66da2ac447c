// Buttons that start a request.
import { fill, h, refused } from './dom.js';

/**
 * @typedef {object} Action
 * @property {HTMLButtonElement} button
 * @property {HTMLElement} status shows the errors; it belongs directly after the button, or after its row or form
 * @property {() => Promise<void>} start does what a click does
 */

/**
 * Returns a button that runs a request, and is disabled meanwhile. The second click of a double click and a key that
 * is held down do nothing, even if they reach a button that has just appeared.
 *
 * What `run` returns, or the error that it throws, is shown in the status and scrolled into view, unless the user has
 * left the view.
 * @param {string} text
 * @param {AbortSignal} signal is aborted when the user leaves the view
 * @param {() => Promise<any>} run
 * @param {{kind?: 'primary' | 'danger', submit?: boolean}} [options] with `submit`, the button submits its form, which must call `start`
 * @returns {Action}
 */
export function action(text, signal, run, { kind, submit = false } = {}) {
  const status = /** @type {HTMLElement} */ (h('div', { class: 'status', role: 'alert' }));
  const onclick = (/** @type {MouseEvent} */ event) => {
    if (event.detail > 1) event.preventDefault();
    else if (!submit) start();
  };
  const onkeydown = (/** @type {KeyboardEvent} */ event) => event.repeat && event.key === 'Enter' && event.preventDefault();
  const button = /** @type {HTMLButtonElement} */ (h('button', { type: submit ? 'submit' : 'button', class: kind, onclick, onkeydown }, text));
  let busy = false;

  async function start() {
    if (busy || button.disabled) return;
    const focused = document.activeElement === button;
    busy = button.disabled = true;
    fill(status);
    const message = await run().catch(refused);
    busy = button.disabled = false;
    if (signal.aborted) return;
    if (focused && document.activeElement === document.body) button.focus({ preventScroll: true });
    if (fill(status, message).hasChildNodes()) status.scrollIntoView({ block: 'nearest' });
  }

  return { button, status, start };
}
