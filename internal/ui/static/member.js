// How the page asks the member that serves it.
import { fill, refill, refused } from './dom.js';
import { shareSession } from './share.js';

const patience = 30000; // milliseconds

// The storage of this tab and this origin: no other port of the host sees it, as it would a cookie.
const stored = 'session';

const borrowSession = shareSession(stored);

export const hasSession = () => sessionStorage.getItem(stored) !== null;

const authorization = () => hasSession() ? `Bearer ${sessionStorage.getItem(stored)}` : undefined;

// post returns the answer to a question, or throws an error with a sentence and a command. If the
// visitor is not known, the frame hears of it.
export async function post(path, question = {}, signal, long) {
  const headers = { 'Content-Type': 'application/json' };
  if (hasSession()) headers.Authorization = `Bearer ${sessionStorage.getItem(stored)}`;
  const timeout = long ? undefined : AbortSignal.timeout(patience);
  const signals = [signal, timeout].filter(Boolean);
  let response, answer;
  try {
    response = await fetch(`api/${path}`, { method: 'POST', headers, body: JSON.stringify(question), signal: AbortSignal.any(signals) });
    answer = await response.json();
  } catch {
    answer = undefined;
  }
  if (response && !response.ok && !answer?.problem) {
    throw Object.assign(new Error(`A proxy responded with status ${response.status} in place of the member.`), { silent: true });
  }
  if (answer === undefined && timeout?.aborted) {
    throw Object.assign(new Error(`The member has not responded within ${patience / 1000} seconds. It may be busy or unreachable.`),
      { command: 'kvctl status', silent: true });
  }
  if (answer === undefined) {
    throw Object.assign(new Error('The member does not respond at this address. Check the network or tunnel, your client certificate, and whether the member is running. You can get a new link on its host.'),
      { command: 'kvctl ui', silent: true });
  }
  if (response.ok) return answer;
  const newTab = path === 'visitor' && location.hash && !hasSession(); // opened from a link or a bookmark
  if (response.status === 401 && newTab && await borrowSession()) return post(path, question, signal, long);
  const error = Object.assign(new Error(answer.problem),
    { command: answer.command, password: answer.password, uncertain: answer.uncertain, status: response.status });
  error.expected = response.status === 401 && path !== 'sign-in'; // the user has done nothing wrong
  if (error.expected && headers.Authorization === authorization()) { // a late response does not end a newer session
    sessionStorage.removeItem(stored);
    dispatchEvent(new CustomEvent('signedout', { detail: error }));
    error.signedOut = true;
  }
  throw error;
}

export async function signIn(credentials) {
  sessionStorage.setItem(stored, (await post('sign-in', credentials)).session);
}

// signOut makes this tab, and the tabs that share its session, forget the session at once. The result says whether
// the member has ended it too.
export function signOut() {
  const confirmed = post('sign-out').catch(error => error.status === 401);
  signOuts.postMessage(authorization());
  forgetSession();
  return confirmed;
}

function forgetSession() {
  sessionStorage.removeItem(stored);
  dispatchEvent(new Event('forgotten'));
}

const signOuts = new BroadcastChannel('sign-out');
signOuts.onmessage = ({ data }) => data && data === authorization() && forgetSession();

const awaited = new WeakMap(); // by element, what it is to show: answers may overtake each other

// show fills an element with what make returns, or with why it could not.
export async function show(element, signal, make, put = fill) {
  const making = make().catch(refused);
  awaited.set(element, making);
  const made = await making;
  if (!signal.aborted && awaited.get(element) === making) put(element, made);
}

// poll calls step until the signal ends, with seconds between the calls, and only while the page is in sight.
export async function poll(signal, seconds, step) {
  while (!signal.aborted) {
    await step();
    await new Promise(resolve => setTimeout(resolve, seconds * 1000));
    while (document.hidden) await new Promise(resolve => document.addEventListener('visibilitychange', resolve, { once: true }));
  }
}

// follow keeps an element filled with what make returns.
export function follow(element, signal, seconds, make) {
  poll(signal, seconds, () => show(element, signal, make, refill));
  return element;
}
