// The frame: who looks, the sentence on top, and which view is shown.
//
// A view is a function of a place and a context, which returns elements. The place says what is shown.
// It is kept as the state of the history, and in part as the address. The context has go(place), amend(fields)
// to change the place without drawing it, the visitor, the tab's memory, watch(listener) for the state of the
// cluster, and a signal that ends when the view is left.
import { accessView } from './access.js';
import { addressOf, placeLink, placeOf, secretOf, tabs } from './address.js';
import { backupView } from './backup.js';
import { clusterView } from './cluster.js';
import { faint, fill, h, link, moment, refill, refused } from './dom.js';
import { deletePrefixView, deleteView, restoreView } from './edit.js';
import { editView } from './editor.js';
import { keyView } from './key.js';
import { keysView } from './keys.js';
import { leasesView, locksView } from './leases.js';
import { post, hasSession, poll, signIn, signOut } from './member.js';
import { Memory } from './memory.js';
import { positionIn, returnTo } from './position.js';
import { searchView } from './search.js';
import { signInView } from './signin.js';
import { usageView } from './usage.js';
import { pending } from './write.js';

const views = {
  cluster: clusterView, backup: backupView, keys: keysView, key: keyView, usage: usageView, search: searchView, leases: leasesView,
  locks: locksView, access: accessView, edit: editView, delete: deleteView, restore: restoreView, deletePrefix: deletePrefixView,
};
const [nav, main, health, who, healthBadge] = ['nav', 'main', '#health', '#visitor', '#state'].map(selector => document.querySelector(selector));
const positions = new Map(); // by entry of the history

let visitor, cluster, listener;
let memory = new Memory();
let entry; // identifies the entry of the history that is shown
let visit = new AbortController(); // ends with the session
let stay = new AbortController(); // ends with the view

const newEntry = place => ({ ...place, entry: Math.random(), memory: memory.id });

function go(place) {
  history.pushState(newEntry(place), '', addressOf(place));
  draw();
  main.querySelector('h1').focus({ preventScroll: true });
}

function amend(fields) {
  const place = { ...history.state, ...fields };
  history.replaceState(place, '', addressOf(place));
}

// voidForgottenEntry empties the entry of the history if it is from before a sign-out.
function voidForgottenEntry() {
  if (history.state && history.state.memory !== memory.id) history.replaceState(null, '', location.pathname);
}

function draw() {
  voidForgottenEntry();
  if (!visitor) return;
  stay.abort();
  stay = new AbortController();
  listener = null;
  if (entry) positions.set(entry, positionIn(main));
  if (!history.state) history.replaceState(newEntry(placeOf(location.hash)), '');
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
  const context = { go: whileShown(go), amend: whileShown(amend), visitor, memory, watch, signal };
  fill(main, pending(place, context), views[place.view](place, context));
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
  const tone = { healthy: 'well', degraded: 'warn' }[cluster.verdict] ?? 'wrong';
  const title = cluster.headline + cluster.detail;
  refill(healthBadge, tone === 'well' && placeLink(cluster.headline, { view: 'cluster' }, go, { class: 'badge well', title }));
  refill(health,
    h('p', null, h('strong', { class: tone }, cluster.headline), cluster.detail),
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
  if (credentials) await signIn(credentials).catch(error => { if (!credentials.link || !hasSession()) throw error; });
  const known = await post('visitor');
  clearPage();
  visitor = known;
  if (memory.user !== undefined && memory.user !== visitor.user) memory = memory.forget();
  memory.assignTo(visitor.user);
  fill(who, h('span', null, visitor.user ? `${visitor.user} on ` : 'Member ', visitor.member), ' ', hasSession() && link('Sign out', leave));
  fill(health, h('p', { class: 'faint' }, 'Querying the members…'));
  const { signal } = visit;
  poll(signal, 5, () => survey(signal));
  draw();
}

// askForCredentials shows why the user is not signed in. To try again, it uses the link, if there is one.
function askForCredentials(reason, link) {
  clearPage();
  fill(health, !reason.expected && refused(reason));
  fill(main, signInView(reason, visit.signal, credentials => enter(credentials ?? (link && { link }))));
  main.querySelector('input')?.focus();
}

async function leave() {
  const confirmed = signOut();
  const { signal } = visit;
  if (await confirmed || signal.aborted) return;
  fill(health, h('p', { class: 'warn' }, 'This tab is signed out, but the member has not confirmed it. The member ends an unused session after 30 minutes.'));
}

function forgetUser() {
  memory = memory.forget();
  voidForgottenEntry();
  askForCredentials({
    message: 'Your session has ended. You can get a sign-in link on the member\'s host.', command: 'kvctl ui', expected: true, password: visitor?.password,
  });
}

// begin spends the link that the address has, if any, and removes it from there.
function begin() {
  const link = secretOf(location.hash);
  if (link) history.replaceState(null, '', location.pathname);
  voidForgottenEntry();
  enter(link && { link }).catch(error => error.signedOut || askForCredentials(error, link));
}

history.scrollRestoration = 'manual';
addEventListener('signedout', event => askForCredentials(event.detail)); // The same user can sign in again and continue.
addEventListener('forgotten', forgetUser);
addEventListener('popstate', () => secretOf(location.hash) ? begin() : draw()); // also fires when the user edits the address
addEventListener('pageshow', event => event.persisted && location.reload()); // A cached page may be from before a sign-out.
addEventListener('beforeunload', event => memory.drafts.size > 0 && event.preventDefault());
begin();
