// A table whose rows the browser shows one page at a time.
import { count, fill, h, table } from './dom.js';
import { button, listing } from './parts.js';

const pageRows = 20;

/**
 * @param {string} label
 * @param {string[]} columns
 * @param {any[][]} rows
 */
export function pagedTable(label, columns, rows) {
  const [page, position] = [h('div'), h('span', { class: 'faint', role: 'status' })];
  const previous = /** @type {HTMLButtonElement} */ (button('Previous page', () => turnTo(first - pageRows)));
  const next = /** @type {HTMLButtonElement} */ (button('Next page', () => turnTo(first + pageRows)));
  let first = 0;

  /** @param {number} row */
  function turnTo(row) {
    first = row;
    const end = Math.min(first + pageRows, rows.length);
    fill(page, listing(table(label, columns, rows.slice(first, end))));
    fill(position, `${count(first + 1)} to ${count(end)} of ${count(rows.length)}`);
    previous.disabled = first === 0;
    next.disabled = end === rows.length;
  }

  turnTo(0);
  return [rows.length > pageRows && h('div', { class: 'tools' }, previous, next, position), page];
}
