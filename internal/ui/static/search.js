// Search in the names and values of keys. Each request scans a bounded part of the keyspace.
import { action } from './action.js';
import { bytes, faint, field, fill, form, h, plural, row, table } from './dom.js';
import { post } from './member.js';
import { dataInput, empty, keyLink, listing, mono } from './parts.js';

/**
 * An empty scope means both names and values. `shown` is the number of matches that Back returns to.
 * @typedef {{text?: string, prefix?: string, scope?: string, shown?: number}} Query
 */

/**
 * A key that matches. If only its value does, the excerpt has the text before, of and after the match.
 * @typedef {{key: string, bytes: number, excerpt?: string[]}} Match
 */

const pageMatches = 100; // the search pauses after this many matches
const scopes = { '': 'Names and values', names: 'Names', values: 'Values' };

/**
 * @param {Query} place
 * @param {import('./parts.js').Context} context
 */
export function searchView(place, context) {
  const [text, prefix] = [dataInput('text', place.text ?? '', true), dataInput('prefix', place.prefix ?? '')];
  const scope = /** @type {HTMLSelectElement} */ (
    h('select', { name: 'scope' }, Object.entries(scopes).map(([value, name]) => h('option', { value, selected: value === place.scope }, name))));
  const submit = () => context.go({ view: 'search', text: text.value, prefix: prefix.value, scope: scope.value });
  return [
    h('h1', null, 'Search'),
    form(submit, field('Text', text, true), field('In', scope), field('Key prefix', prefix), h('button', { class: 'primary' }, 'Find')),
    place.text ? results(place, context) : empty('Find keys whose name or value contains a text. The search ignores case.'),
  ];
}

/**
 * Runs a search and returns the element that receives the matches.
 * @param {Query} query
 * @param {import('./parts.js').Context} context
 */
function results({ text, prefix, scope, shown = 0 }, { go, amend, signal }) {
  const values = scope !== 'names';
  const list = /** @type {HTMLTableElement} */ (table('Matches', values ? ['key', 'size', 'match'] : ['key', 'size'], []));
  const [rows, progress] = [list.tBodies[0], h('div', { role: 'status' })];
  const match = (/** @type {string[]} */ excerpt) =>
    excerpt ? mono(excerpt[0], h('mark', null, excerpt[1]), excerpt[2]) : h('span', { class: 'faint' }, 'in the name');
  const cells = (/** @type {Match} */ { key, bytes: size, excerpt }) => [keyLink(key, go), bytes(size), ...values ? [match(excerpt)] : []];
  let cursor = { from: '', revision: '0' };

  async function scan() {
    const goal = Math.max(rows.children.length + pageMatches, shown);
    let page;
    do {
      page = await post('search', { text, prefix, scope, ...cursor }, signal);
      cursor = { from: page.next, revision: page.revision };
      rows.append(...page.matches.map((/** @type {Match} */ match) => row(cells(match))));
      list.hidden = rows.children.length === 0;
    } while (page.next && rows.children.length < goal);
    amend({ shown: rows.children.length });
    more.button.hidden = !page.next;
    fill(progress,
      list.hidden ? empty('No keys match.') : faint(`${plural(rows.children.length, 'match', 'matches')}${page.next ? ' so far' : ''} at revision ${page.revision}.`),
      page.limited && faint('Only keys that your roles can read were searched.'));
  }

  const more = action('More matches', signal, () => {
    const searching = faint('Searching…');
    fill(progress, searching);
    return scan().finally(() => searching.remove());
  });
  list.hidden = more.button.hidden = true;
  more.start();
  return h('div', { id: 'matches' }, values ? listing(list) : list, progress, more.button, more.status);
}
