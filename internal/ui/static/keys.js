// The keys as a tree, a page at a time. Keys come and go as the member has escaped them.
import { placeLink } from './address.js';
import { changes } from './changes.js';
import { bytes, faint, field, form, h, plural, refill, table } from './dom.js';
import { post, poll, show } from './member.js';
import { breadcrumbs, button, empty, keyName, title } from './parts.js';
import { outcomes } from './write.js';

export function keysView(place, context) {
  const { go, amend, signal } = context;
  const { prefix = '', separator = '/' } = place;
  let { from = '', earlier = [] } = place; // earlier has the starts of the pages that led to this one
  const input = (name, value, size) => h('input', { name, value, size, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' });
  const [begins, parts] = [input('prefix', prefix), input('separator', separator, 4)];
  const filter = Object.assign(input('filter', place.filter ?? ''), { type: 'search', placeholder: 'Filter by name', ariaLabel: 'Filter by name' });
  const page = h('div', { id: 'keys' });
  const found = h('div', { class: 'spoken', role: 'status' });
  const deletePrefix = button('Delete prefix', () => go({ view: 'deletePrefix', prefix, separator }), 'danger');
  const newKey = button('New key', () => go({ view: 'edit', prefix, separator }), 'primary');
  deletePrefix.hidden = newKey.hidden = true;
  let typing = new AbortController(); // ends when the filter changes
  const load = () => {
    const current = AbortSignal.any([signal, typing.signal]);
    return show(page, current, async () => list(await post('keys', { prefix, separator, from, filter: filter.value }, current)), refill);
  };

  function list(a) {
    deletePrefix.hidden = !a.deletable;
    newKey.hidden = !a.creatable;
    refill(found, filter.value && `${plural(a.entries.length, 'match', 'matches')} on this page`);
    const cells = e => [
      placeLink(keyName(e.name, e.folder), e.folder ? { view: 'keys', prefix: e.key, separator } : { view: 'key', key: e.key, separator }, go),
      e.preview ? h('span', { class: 'key preview' }, e.preview) : e.folder ? [e.more && 'over ', plural(e.keys, 'key')] : e.kind,
      [e.more && 'over ', bytes(e.bytes)],
    ];
    const pageLink = (text, from, earlier) =>
      placeLink(text, { view: 'keys', prefix, separator, from, earlier, filter: filter.value }, go, { class: 'button' });
    const nothing = a.next ? 'No names match so far. The next page continues the search.'
      : from ? 'There are no more keys.' : filter.value ? 'No names in this folder match.' : prefix ? 'No keys have this prefix.' : 'There are no keys.';
    return [
      a.entries.length ? table('Keys', ['name', 'value', 'size'], a.entries.map(cells)) : empty(nothing),
      a.limited && faint('Only keys that your roles can read are shown.'),
      h('div', { class: 'row' },
        from && earlier.at(-1) !== '' && pageLink('First page', '', []),
        earlier.length > 0 && pageLink('Previous page', earlier.at(-1), earlier.slice(0, -1)),
        a.next && pageLink('Next page', a.next, [...earlier, from])),
    ];
  }

  filter.addEventListener('input', () => {
    typing.abort();
    typing = new AbortController();
    [from, earlier] = ['', []];
    load();
    amend({ from, earlier, filter: filter.value });
  });
  poll(signal, 5, load);
  return [
    prefix && breadcrumbs(prefix, separator, go),
    title(h('h1', null, prefix ? [h('span', { class: 'spoken' }, 'Keys with prefix '), keyName(prefix)] : 'Keys'),
      prefix && placeLink('Search here', { view: 'search', prefix }, go, { class: 'button' }), deletePrefix, newKey),
    outcomes(place, context),
    h('div', { class: 'tools' }, filter,
      h('details', null, h('summary', null, 'Go to prefix'),
        form(() => go({ view: 'keys', prefix: begins.value, separator: parts.value }),
          field('Key prefix', begins, true), field('Separator', parts), h('button', null, 'Show'))),
      changes(prefix, (key, revision) => placeLink(keyName(key), { view: 'key', key, revision, separator }, go), signal)),
    found, page,
  ];
}
