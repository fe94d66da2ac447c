// Sharing a session between tabs.

const sessionWait = 1000; // milliseconds to wait for another tab's session

/**
 * Lets tabs of the same origin share a session, so that a link opens in a new tab without another
 * sign-in. The result asks the other tabs for their session, and reports whether it got one.
 * @param {string} item the name of the session in sessionStorage
 * @returns {() => Promise<boolean>}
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
    const session = await new Promise(resolve => {
      receive = resolve;
      channel.postMessage({});
      setTimeout(resolve, sessionWait);
    });
    if (session) sessionStorage.setItem(item, session);
    return Boolean(session);
  };
}
