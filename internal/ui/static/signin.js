// The sign-in page.
import { action } from './action.js';
import { command, faint, field, form, h } from './dom.js';

/**
 * Why the user is not signed in. `expected` means that nothing has gone wrong, and `password` that this port accepts one.
 * @typedef {{message: string, command?: string, expected?: boolean, password?: boolean, status?: number}} Reason
 */

const unauthorized = 401;

/**
 * Returns the form for a password, or a button that tries again if the member has not said what it needs.
 * @param {Reason} reason
 * @param {AbortSignal} signal is aborted when the page is replaced
 * @param {(credentials?: {user: string, password: string}) => Promise<void>} enter
 */
export function signInView(reason, signal, enter) {
  const user = /** @type {HTMLInputElement} */ (h('input', { name: 'user', autocomplete: 'username', autocapitalize: 'off', required: true }));
  const password = /** @type {HTMLInputElement} */ (h('input', { name: 'password', type: 'password', autocomplete: 'current-password' }));
  const submit = action('Sign in', signal, () => enter({ user: user.value, password: password.value }), { kind: 'primary', submit: true });
  const retry = action('Try again', signal, () => enter());
  return h('div', { id: 'sign-in' }, h('h1', null, 'Sign in'),
    reason.expected && [faint(reason.message), command(reason.command)],
    reason.password && [form(submit.start, field('User', user), field('Password', password), submit.button), submit.status],
    !reason.expected && reason.status !== unauthorized && [retry.button, retry.status]);
}
