// The keys as a tree, a page at a time. Keys come and go as the member has escaped them.
import { changes } from './changes.js';
import { bytes, count, faint, field, form, h, link, table } from './dom.js';
import { outcomeBanner } from './edit.js';
import { post, follow } from './member.js';
import { button, empty, keyName, title } from './parts.js';

export function keysView(place, { go, signal }) {
  const { prefix = '', separator = '/', from = '' } = place;
  const above = { view: 'keys', prefix, separator, from };
  const open = (prefix, from) => go({ view: 'keys', prefix, separator, from });
  const openKey = (key, revision) => go({ view: 'key', key, revision, above });
  const input = (name, value, size) => h('input', { name, value, size, autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' });
  const [begins, parts] = [input('prefix', prefix), input('separator', separator, 4)];
  const page = h('div', { id: 'keys' });
  const deletePrefix = button('Delete prefix', () => go({ view: 'deletePrefix', prefix, above }), 'danger');
  const newKey = button('New key', () => go({ view: 'edit', prefix, above }), 'primary');
  deletePrefix.hidden = newKey.hidden = true;
  follow(page, signal, 5, async () => {
    const a = await post('keys', { prefix, separator, from }, signal);
    deletePrefix.hidden = !a.deletable;
    newKey.hidden = !a.creatable;
    const cells = e => [
      link(keyName(e.name, e.folder), () => e.folder ? open(e.key) : openKey(e.key)),
      e.folder && [e.more && 'over ', count(e.keys)],
      [e.more && 'over ', bytes(e.bytes)],
    ];
    return [
      prefix && h('nav', { 'aria-label': 'Parent folders', class: 'row crumbs' }, link('all keys', () => open('')), a.path.map(e => link(keyName(e.name), () => open(e.key)))),
      a.entries.length ? table('Keys', ['name', 'keys', 'size'], a.entries.map(cells)) : empty(prefix ? 'No keys have this prefix.' : 'There are no keys.'),
      a.limited && faint('Only keys that your roles can read are shown.'),
      h('div', { class: 'row' },
        from && h('button', { onclick: () => open(prefix) }, 'First page'),
        a.next && h('button', { onclick: () => open(prefix, a.next) }, 'Next page')),
    ];
  });
  return [
    title(h('h1', null, 'Keys', prefix && h('span', { class: 'spoken' }, ` with prefix ${prefix}`)),
      prefix && button('Search here', () => go({ view: 'search', prefix })), deletePrefix, newKey),
    outcomeBanner(place, { go }),
    form(() => go({ view: 'keys', prefix: begins.value, separator: parts.value }),
      field('Key prefix', begins, true), field('Separator', parts), h('button', null, 'Show')),
    changes(prefix, openKey, signal),
    page,
  ];
}
