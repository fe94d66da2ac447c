// Search in the names or values of keys. Each request scans a bounded part of the keyspace.
import { bytes, faint, field, fill, form, h, plural, refused, row, table } from './dom.js';
import { post } from './member.js';
import { button, dataInput, empty, keyLink, listing, mono } from './parts.js';

/** @typedef {{text?: string, prefix?: string, values?: boolean}} Query */

/**
 * A key that matches. For a match in a value, the excerpt has the text before, of and after the match.
 * @typedef {{key: string, bytes: number, excerpt?: string[]}} Match
 */

const pageMatches = 100; // the search pauses after this many matches

/**
 * @param {Query} place
 * @param {import('./parts.js').Context} context
 */
export function searchView(place, context) {
  const [text, prefix] = [dataInput('text', place.text ?? '', true), dataInput('prefix', place.prefix ?? '')];
  const scope = /** @type {HTMLSelectElement} */ (
    h('select', { name: 'scope' }, h('option', { value: 'names' }, 'Names'), h('option', { value: 'values', selected: place.values === true }, 'Values')));
  const submit = () => context.go({ view: 'search', text: text.value, prefix: prefix.value, values: scope.value === 'values' });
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
function results(query, { go, signal }) {
  const list = /** @type {HTMLTableElement} */ (table('Matches', query.values ? ['key', 'size', 'match'] : ['key', 'size'], []));
  const [rows, status] = [list.tBodies[0], h('div', { role: 'status' }, faint('Searching…'))];
  const cells = (/** @type {Match} */ { key, bytes: size, excerpt }) =>
    [keyLink(key, go), bytes(size), ...query.values ? [excerpt && mono(excerpt[0], h('mark', null, excerpt[1]), excerpt[2])] : []];
  let cursor = { from: '', revision: '0' };

  async function scan() {
    const goal = rows.children.length + pageMatches;
    let page;
    do {
      page = await post('search', { ...query, ...cursor }, signal);
      cursor = { from: page.next, revision: page.revision };
      rows.append(...page.matches.map((/** @type {Match} */ match) => row(cells(match))));
      list.hidden = rows.children.length === 0;
    } while (page.next && rows.children.length < goal);
    fill(status,
      list.hidden ? empty('No keys match.') : faint(`${plural(rows.children.length, 'match', 'matches')}${page.next ? ' so far' : ''} at revision ${page.revision}.`),
      page.limited && faint('Only keys that your roles can read were searched.'),
      page.next && button('More matches', run));
  }

  function run() {
    fill(status, faint('Searching…'));
    scan().catch(error => fill(status, refused(error)));
  }

  list.hidden = true;
  run();
  return h('div', { id: 'matches' }, query.values ? listing(list) : list, status);
}
