// The frame: who looks, the sentence on top, and which view is shown.
//
// A view is a function of a place and a context, which returns elements. The place says what is shown.
// It is kept as the state of the history, and in part as the address. The context has go(place), amend(fields)
// to change the place without drawing it, the visitor, watch(listener) for the state of the cluster, and a
// signal that ends when the view is left.
import { accessView } from './access.js';
import { addressOf, placeLink, placeOf, secretOf, tabs } from './address.js';
import { backupView } from './backup.js';
import { clusterView } from './cluster.js';
import { command, faint, field, fill, form, h, link, moment, refill, refused } from './dom.js';
import { deletePrefixView, deleteView, editView, restoreView } from './edit.js';
import { keyView } from './key.js';
import { keysView } from './keys.js';
import { leasesView, locksView } from './leases.js';
import { post, hasSession, poll, signIn } from './member.js';
import { positionIn, returnTo } from './position.js';
import { searchView } from './search.js';
import { usageView } from './usage.js';

const views = {
  cluster: clusterView, backup: backupView, keys: keysView, key: keyView, usage: usageView, search: searchView, leases: leasesView,
  locks: locksView, access: accessView, edit: editView, delete: deleteView, restore: restoreView, deletePrefix: deletePrefixView,
};
const [nav, main, health, who, healthBadge] = ['nav', 'main', '#health', '#visitor', '#state'].map(selector => document.querySelector(selector));
const positions = new Map(); // by entry of the history

let visitor, cluster, listener;
let entry; // identifies the entry of the history that is shown
let visit = new AbortController(); // ends with the session
let stay = new AbortController(); // ends with the view

function go(place) {
  history.pushState({ ...place, entry: Math.random() }, '', addressOf(place));
  draw();
  main.querySelector('h1').focus({ preventScroll: true });
}

function amend(fields) {
  const place = { ...history.state, ...fields };
  history.replaceState(place, '', addressOf(place));
}

function draw() {
  if (!visitor) return;
  stay.abort();
  stay = new AbortController();
  listener = null;
  if (entry) positions.set(entry, positionIn(main));
  if (!history.state) history.replaceState({ ...placeOf(location.hash), entry: Math.random() }, '');
  const place = history.state;
  entry = place.entry;
  document.body.dataset.view = place.view;
  const tab = place.view in tabs ? place.view : 'keys';
  document.title = `${tabs[tab]} · ${visitor.member} · kvd`; // window lists show titles: no key
  fill(nav, Object.entries(tabs).map(([view, name]) => placeLink(name, { view }, go, { 'aria-current': view === tab && 'page' })));
  nav.scrollLeft = nav.querySelector('[aria-current]').offsetLeft - nav.clientWidth / 2; // in a narrow window
  const watch = hear => {
    listener = hear;
    if (cluster) hear(cluster);
  };
  const { signal } = stay;
  const whileShown = change => to => signal.aborted || change(to); // a late response must not affect a newer view
  fill(main, views[place.view](place, { go: whileShown(go), amend: whileShown(amend), visitor, watch, signal }));
  main.querySelector('h1').tabIndex = -1;
  returnTo(main, positions.get(entry), stay.signal);
}

async function survey(signal) {
  try {
    cluster = await post('cluster', {}, signal);
  } catch (error) {
    if (signal.aborted) return;
    document.body.classList.toggle('stale', error.silent === true);
    refill(health, refused(error));
    fill(healthBadge);
    return;
  }
  document.body.classList.remove('stale');
  const [, state, rest] = cluster.health.match(/^([^:]*)(.*)$/s);
  const tone = cluster.healthy ? 'well' : state === 'DEGRADED' ? 'warn' : 'wrong';
  refill(healthBadge, cluster.healthy && placeLink(state, { view: 'cluster' }, go, { class: 'badge well', title: cluster.health.split(';')[0] }));
  refill(health,
    h('p', null, h('strong', { class: tone }, state), rest),
    faint(`Leader, connected members and alarms unchanged since ${moment(cluster.since).replace(/:\d\d /, ' ')}, as seen by ${visitor.member}`));
  listener?.(cluster);
}

function clearPage() {
  visit.abort();
  stay.abort();
  visit = new AbortController();
  visitor = cluster = entry = null;
  positions.clear();
  returnTo(main);
  delete document.body.dataset.view;
  document.title = 'kvd';
  document.body.classList.remove('stale');
  for (const part of [nav, main, health, who, healthBadge]) fill(part);
}

// enter shows the page to whom the credentials name, or else the session or the connection.
async function enter(credentials) {
  try {
    if (credentials) await signIn(credentials).catch(error => { if (!credentials.link || !hasSession()) throw error; });
    const known = await post('visitor');
    clearPage();
    visitor = known;
  } catch (error) {
    if (!error.signedOut) askForCredentials(error);
    return;
  }
  const signOut = () => post('sign-out').catch(() => {}); // which is answered by a request to sign in
  fill(who, h('span', null, visitor.user ? `${visitor.user} on ` : 'Member ', visitor.member), ' ', hasSession() && link('Sign out', signOut));
  fill(health, h('p', { class: 'faint' }, 'Querying the members…'));
  const { signal } = visit;
  poll(signal, 5, () => survey(signal));
  draw();
}

function askForCredentials(error) {
  clearPage();
  const user = h('input', { name: 'user', autocomplete: 'username', autocapitalize: 'off', required: true });
  const password = h('input', { name: 'password', type: 'password', autocomplete: 'current-password' });
  fill(health, !error.expected && refused(error));
  fill(main, h('div', { id: 'sign-in' }, h('h1', null, 'Sign in'), error.expected && [faint(error.message), command(error.command)], error.password &&
    form(() => enter({ user: user.value, password: password.value }), field('User', user), field('Password', password), h('button', { class: 'primary' }, 'Sign in'))));
  user.focus();
}

// begin spends the link that the address has, if any, and removes it from there.
function begin() {
  const link = secretOf(location.hash);
  if (link) history.replaceState(null, '', location.pathname);
  enter(link && { link });
}

history.scrollRestoration = 'manual';
addEventListener('signedout', event => askForCredentials(event.detail));
addEventListener('popstate', () => secretOf(location.hash) ? begin() : draw()); // also fires when the user edits the address
begin();
