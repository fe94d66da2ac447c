// The users and roles.
import { command, faint, h, table } from './dom.js';
import { follow, post } from './member.js';
import { badge, banner, empty, listing, mono } from './parts.js';

/** @typedef {{name: string, roles: string[]}} User */
/** @typedef {{access: string, scope: string, keys: string}} Permission */
/** @typedef {{name: string, permissions: Permission[], limits: string[]}} Role */

/** @param {User} user */
const userCells = user => [mono(user.name), user.roles.length ? user.roles.map(role => [badge('accent', role), ' ']) : 'none'];

/** @param {Role} role */
const roleCells = role => [
  mono(role.name),
  role.limits.length ? h('ul', null, role.limits.map(limit => h('li', null, mono(limit)))) : 'none',
  role.permissions.length
    ? h('ul', null, role.permissions.map(p => h('li', null, `${p.access} ${p.scope} `, mono(p.keys))))
    : role.name === 'root' ? 'all operations' : 'none',
];

/**
 * @param {object} place
 * @param {import('./parts.js').Context} context
 */
export function accessView(place, { visitor, signal }) {
  const make = async () => {
    const { enabled, users, roles } = await post('access', {}, signal);
    return [
      !enabled && [banner('warn', 'Authentication is disabled, so every client can read and write all keys.'), command('kvctl auth enable')],
      !visitor.admin && faint('Only your own user and roles are shown. Listing the others requires the root role.'),
      h('h2', null, 'Users'),
      users.length ? listing(table('Users', ['user', 'roles'], users.map(userCells))) : empty('There are no users.'),
      h('h2', null, 'Roles'),
      roles.length ? listing(table('Roles', ['role', 'limits', 'permissions'], roles.map(roleCells))) : empty('There are no roles.'),
    ];
  };
  return [h('h1', null, 'Users and roles'), follow(h('div', { id: 'access' }), signal, 5, make)];
}
