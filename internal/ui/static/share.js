// Links to keys. The key is in the fragment, which browsers do not send to servers or proxies.
import { command, fill } from './dom.js';
import { button } from './parts.js';

const sessionWait = 1000; // milliseconds to wait for another tab's session

/**
 * Returns the place that a fragment links to, or undefined if it is not a link to a key.
 * @param {string} fragment
 */
export function linkedPlace(fragment) {
  const key = new URLSearchParams(fragment).get('key');
  return key ? { view: 'key', key, above: { view: 'keys' } } : undefined;
}

/**
 * Returns a button that shows the link to a key in an element.
 * @param {string} key
 * @param {Element} target
 */
export const linkButton = (key, target) =>
  button('Link', () => fill(target, command(`${location.origin}${location.pathname}#${new URLSearchParams({ key })}`)));

/**
 * Lets tabs of the same origin share a session, so that a link opens in a new tab without another
 * sign-in. The result asks the other tabs for their session, unless this tab has one.
 * @param {string} item the name of the session in sessionStorage
 * @returns {() => Promise<void>}
 */
export function shareSession(item) {
  const channel = new BroadcastChannel(item);
  /** @type {((session?: string) => void) | undefined} */
  let receive;
  channel.onmessage = ({ data }) => {
    if (data.session) receive?.(data.session);
    else if (sessionStorage.getItem(item)) channel.postMessage({ session: sessionStorage.getItem(item) });
  };
  return async () => {
    if (sessionStorage.getItem(item)) return;
    const session = await new Promise(resolve => {
      receive = resolve;
      channel.postMessage({});
      setTimeout(resolve, sessionWait);
    });
    if (session) sessionStorage.setItem(item, session);
  };
}
