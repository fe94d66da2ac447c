// What all views build their elements with. Text becomes text nodes, never HTML.

// h makes an element. Attributes that begin with "on" are listeners; false and undefined are left out.
export function h(tag, attributes, ...children) {
  const element = tag === 'svg' || tag === 'path' ? document.createElementNS('http://www.w3.org/2000/svg', tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name.startsWith('on')) element.addEventListener(name.slice(2), value);
    else if (value !== false && value !== undefined) element.setAttribute(name, value);
  }
  return fill(element, children);
}

// fill replaces the children of an element.
export function fill(element, ...children) {
  element.replaceChildren(...children.flat(Infinity).filter(child => child || child === 0));
  return element;
}

// refill is fill for what is asked for again and again. If nothing has changed it touches nothing, so
// focus and selection stay, and a screen reader is silent.
export function refill(element, ...children) {
  const fresh = fill(element.cloneNode(), children);
  if (!fresh.isEqualNode(element)) fillKeepingFocus(element, [...fresh.childNodes]);
}

// fillKeepingFocus is like fill, but moves the focus to the new element that equals the focused one.
export function fillKeepingFocus(element, ...children) {
  const focused = element.contains(document.activeElement) && document.activeElement;
  const name = e => e.getAttribute('aria-label') ?? e.textContent;
  fill(element, children);
  if (focused) [...element.querySelectorAll(focused.localName)].find(e => name(e) === name(focused))?.focus({ preventScroll: true });
}

// link is a button that looks like a link.
export const link = (text, onclick) => h('button', { type: 'button', class: 'link', onclick }, text);

export const faint = (...text) => h('p', { class: 'faint' }, text);

// facts lists [name, value] pairs, but for those without a value.
export const facts = (...pairs) => h('dl', null, pairs.filter(([, value]) => value).map(([name, value]) => [h('dt', null, name), h('dd', null, value)]));

export const row = cells => h('tr', null, cells.map(cell => h('td', null, cell)));

export const table = (label, names, rows) => h('table', { 'aria-label': label },
  h('thead', null, h('tr', null, names.map(name => h('th', { scope: 'col' }, name)))), h('tbody', null, rows.map(row)));

export const field = (label, input, wide) => h('label', { class: wide ? 'wide' : false }, label, input);

export const form = (submit, ...children) => h('form', { onsubmit: event => { event.preventDefault(); submit(); } }, children);

// command shows a command with a button that copies it.
export function command(text) {
  const code = h('code', null, text);
  const copy = async ({ target }) => {
    getSelection().selectAllChildren(code); // where there is no clipboard, Ctrl-C does the rest
    target.textContent = await navigator.clipboard?.writeText(text).then(() => 'Copied', () => null) ?? 'Selected';
  };
  return h('div', { class: 'command' }, code, h('button', { type: 'button', class: 'link', 'aria-label': `Copy ${text}`, onclick: copy }, 'Copy'));
}

// refused shows why there is no answer, and the command that helps.
export const refused = error => [h('p', { class: 'wrong' }, error.message), error.command && command(error.command)];

export const count = n => BigInt(n).toLocaleString('en');

export const plural = (n, one, many = `${one}s`) => `${count(n)} ${n === 1 ? one : many}`;

export const round = n => n.toLocaleString('en', { maximumFractionDigits: n < 10 ? 1 : 0 });

// bytes has the units of kvctl.
export function bytes(n) {
  const power = Math.min(Math.floor(Math.log10(Math.max(n, 1)) / 3), 4);
  return `${round(n / 1000 ** power)}\u00a0${['B', 'kB', 'MB', 'GB', 'TB'][power]}`;
}

export function duration(seconds) {
  for (const [unit, length, smaller, part] of [['day', 86400, 'hour', 3600], ['hour', 3600, 'minute', 60], ['minute', 60]]) {
    if (seconds < 2 * length) continue;
    const rest = smaller && seconds < 10 * length ? Math.floor(seconds % length / part) : 0;
    return plural(Math.floor(seconds / length), unit) + (rest ? ` ${plural(rest, smaller)}` : '');
  }
  return plural(Math.floor(seconds), 'second');
}

// moment writes a time in the visitor's zone, as 2026-12-18 14:03:00 UTC+01:00. If exact is set, it includes the milliseconds.
export function moment(time, exact = false) {
  const at = new Date(time);
  return new Date(at - at.getTimezoneOffset() * 60000).toISOString().slice(0, exact ? 23 : 19).replace('T', ' ') + ` ${zone(at)}`;
}

// zone names the browser's time zone at a time, as UTC or UTC+01:00.
export function zone(at = new Date()) {
  const offset = at.getTimezoneOffset();
  return offset ? `UTC${offset < 0 ? '+' : '-'}${new Date(Math.abs(offset) * 60000).toISOString().slice(11, 16)}` : 'UTC';
}
