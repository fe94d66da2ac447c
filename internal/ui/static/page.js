// The frame: who looks, the sentence on top, and which view is shown.
//
// A view is a function of a place and a context, which returns elements. The place says what is shown.
// It is kept as the state of the history, so the address never changes. The context has go(place), the
// visitor, watch(listener) for the state of the cluster, and a signal that ends when the view is left.
import { accessView } from './access.js';
import { backupView } from './backup.js';
import { clusterView } from './cluster.js';
import { faint, field, fill, form, h, link, moment, refill, refused } from './dom.js';
import { deletePrefixView, deleteView, editView, restoreView } from './edit.js';
import { keyView } from './key.js';
import { keysView } from './keys.js';
import { leasesView, locksView } from './leases.js';
import { post, borrowSession, hasSession, poll, signIn } from './member.js';
import { searchView } from './search.js';
import { linkedPlace } from './share.js';
import { usageView } from './usage.js';

const views = {
  cluster: clusterView, backup: backupView, keys: keysView, key: keyView, usage: usageView, search: searchView, leases: leasesView,
  locks: locksView, access: accessView, edit: editView, delete: deleteView, restore: restoreView, deletePrefix: deletePrefixView,
};
const tabs = { cluster: 'Cluster', backup: 'Backup', usage: 'Usage', keys: 'Keys', search: 'Search', leases: 'Leases', locks: 'Locks', access: 'Users and roles' };
const [nav, main, health, who] = ['nav', 'main', '#health', '#visitor'].map(selector => document.querySelector(selector));

let visitor, cluster, listener;
let linked; // the place that a link has named, until the user is signed in
let visit = new AbortController(); // ends with the session
let stay = new AbortController(); // ends with the view

function go(place) {
  history.pushState(place, '');
  draw();
  main.querySelector('h1').focus();
}

function draw() {
  if (!visitor) return;
  stay.abort();
  stay = new AbortController();
  listener = null;
  const place = history.state ?? { view: 'cluster' };
  const tab = place.view in tabs ? place.view : 'keys';
  document.title = `${tabs[tab]} · ${visitor.member} · kvd`; // the history keeps titles: no key
  fill(nav, Object.entries(tabs).map(([view, name]) => h('button', { 'aria-current': view === tab && 'page', onclick: () => go({ view }) }, name)));
  const watch = hear => {
    listener = hear;
    if (cluster) hear(cluster);
  };
  fill(main, views[place.view](place, { go, visitor, watch, signal: stay.signal }));
  main.querySelector('h1').tabIndex = -1;
}

async function survey(signal) {
  try {
    cluster = await post('cluster', {}, signal);
  } catch (error) {
    if (signal.aborted) return;
    document.body.classList.toggle('stale', error.silent === true);
    refill(health, refused(error));
    return;
  }
  document.body.classList.remove('stale');
  const [, state, rest] = cluster.health.match(/^([^:]*)(.*)$/s);
  refill(health,
    h('p', null, h('strong', { class: cluster.healthy ? 'well' : state === 'DEGRADED' ? 'warn' : 'wrong' }, state), rest),
    faint(`leader, connected members and alarms unchanged since ${moment(cluster.since).replace(/:\d\d /, ' ')}, as seen by ${visitor.member}`));
  listener?.(cluster);
}

function clearPage() {
  visit.abort();
  stay.abort();
  visit = new AbortController();
  visitor = cluster = null;
  document.title = 'kvd';
  document.body.classList.remove('stale');
  for (const part of [nav, main, health, who]) fill(part);
}

// enter shows the page to whom the credentials name, or else the session or the connection.
async function enter(credentials) {
  try {
    if (credentials) await signIn(credentials).catch(error => { if (!credentials.link || !hasSession()) throw error; });
    else if (linked) await borrowSession();
    const known = await post('visitor');
    clearPage();
    visitor = known;
  } catch (error) {
    if (!error.signedOut) askForCredentials(error);
    return;
  }
  const signOut = () => post('sign-out').catch(() => {}); // which is answered by a request to sign in
  fill(who, visitor.user ? `${visitor.user} on ` : 'member ', visitor.member, hasSession() && [' · ', link('sign out', signOut)]);
  fill(health, h('p', { class: 'faint' }, 'querying the members…'));
  const { signal } = visit;
  poll(signal, 5, () => survey(signal));
  if (linked) history.replaceState(linked, '');
  linked = undefined;
  draw();
}

function askForCredentials(error) {
  clearPage();
  const user = h('input', { name: 'user', autocomplete: 'username', autocapitalize: 'off', required: true });
  const password = h('input', { name: 'password', type: 'password', autocomplete: 'current-password' });
  fill(health, refused(error));
  fill(main, h('h1', null, 'Sign in'), error.password &&
    form(() => enter({ user: user.value, password: password.value }), field('User', user), field('Password', password), h('button', { class: 'primary' }, 'Sign in')));
  user.focus();
}

// begin spends the link that the address has, if any, and removes it from there.
function begin() {
  const link = location.hash.slice(1);
  history.replaceState(history.state, '', location.pathname);
  const place = linkedPlace(link);
  linked = place ?? linked;
  enter(link && !place && { link });
}

addEventListener('signedout', event => askForCredentials(event.detail));
addEventListener('popstate', draw);
addEventListener('hashchange', begin);
begin();
