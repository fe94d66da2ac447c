// The leases with their keys, and the locks and elections that are built on leases.
import { placeLink } from './address.js';
import { command, count, duration, faint, field, form, h, plural, table } from './dom.js';
import { follow, post } from './member.js';
import { badge, button, dataInput, empty, keyLink, listing, mono } from './parts.js';

/** @typedef {{id: string, granted: number, left?: number, keys: string[], count: number}} Lease */
/** @typedef {{key: string, value?: string, lease: string, created: string, ttl?: number}} Contender */
/**
 * @typedef {object} Lock
 * @property {string} name
 * @property {Contender} [holder]
 * @property {Contender} [blocker]
 * @property {Contender[]} waiters
 * @property {number} omitted how many more waiters there are
 * @property {boolean} [uncertain] an older key may exist that the user cannot read
 * @property {boolean} [unsearched] an older key may exist among those that were not searched
 */

const refreshSeconds = 5;

/** @param {number} [seconds] until a lease expires; missing if no leader responded */
const remaining = seconds => seconds === undefined ? 'unknown' : duration(seconds);

/**
 * @param {{from?: string}} place
 * @param {import('./parts.js').Context} context
 */
export function leasesView(place, { go, signal }) {
  const cells = (/** @type {Lease} */ lease) => [
    mono(lease.id), duration(lease.granted), remaining(lease.left),
    lease.count === 0 ? 'none' : h('ul', null,
      lease.keys.map(key => h('li', null, keyLink(key, go))),
      lease.count > lease.keys.length && h('li', { class: 'faint' }, `and ${count(lease.count - lease.keys.length)} more`,
        command(`kvctl lease timetolive --keys ${lease.id}`))),
  ];
  const make = async () => {
    const page = await post('leases', { from: place.from }, signal);
    return [
      page.leases.length ? listing(table('Leases', ['lease', 'TTL', 'remaining', 'keys'], page.leases.map(cells))) : empty('There are no leases to show.'),
      page.limited && faint('A lease is shown only if it has keys and your roles can read all of them.'),
      h('div', { class: 'row' },
        place.from && button('First page', () => go({ view: 'leases' })),
        page.next && button('Next page', () => go({ view: 'leases', from: page.next }))),
    ];
  };
  return [
    h('h1', null, 'Leases'), faint('When a lease expires, its keys are deleted.'),
    follow(h('div', { id: 'leases' }), signal, refreshSeconds, make),
  ];
}

/**
 * Returns the state of the oldest key under a lock's name.
 * @param {Lock} lock
 */
function firstState(lock) {
  if (lock.blocker) return [badge('warn', 'blocked by'), ' ', mono(lock.blocker.key)];
  if (lock.uncertain) return badge('faint', 'oldest readable');
  return lock.unsearched ? badge('faint', 'first in line, may be blocked') : badge('well', 'holder');
}

/**
 * @param {{prefix?: string}} place
 * @param {import('./parts.js').Context} context
 */
export function locksView(place, { go, signal }) {
  const prefix = dataInput('prefix', place.prefix ?? '');
  const rowsOf = (/** @type {Lock} */ lock) => [
    ...[lock.holder ?? lock.blocker, ...lock.waiters].map((contender, i) => [
      i === 0 && mono(lock.name), i === 0 ? firstState(lock) : badge('faint', `waiter ${i}`),
      placeLink(mono(contender.lease || 'none'), { view: 'key', key: contender.key }, go),
      contender.lease ? remaining(contender.ttl) : 'unlimited', contender.created, mono(contender.value),
    ]),
    ...lock.omitted ? [['', `and ${plural(lock.omitted, 'more waiter')}`, '', '', '', '']] : [],
  ];
  const make = async () => {
    const page = await post('locks', { prefix: place.prefix }, signal);
    return [
      page.omitted > 0 && faint(`The list omits the last ${plural(page.omitted, 'lock')}. Enter a longer prefix to narrow it.`),
      page.limited && faint('Only holders and waiters whose keys your roles can read are shown.'),
      page.locks.some((/** @type {Lock} */ lock) => lock.omitted || lock.unsearched)
        && [faint('Some locks have too many keys for this view. This command examines and lists all of them:'), command('kvctl locks')],
      page.locks.length
        ? listing(table('Locks', ['lock', 'state', 'lease', 'remaining', 'since revision', 'value'], page.locks.flatMap(rowsOf)))
        : empty('There are no locks to show.'),
    ];
  };
  return [
    h('h1', null, 'Locks'), faint('Locks and leader elections, with the clients that hold them or wait for them.'),
    form(() => go({ view: 'locks', prefix: prefix.value }), field('Name prefix', prefix, true), h('button', null, 'Show')),
    follow(h('div', { id: 'locks' }), signal, refreshSeconds, make),
  ];
}
