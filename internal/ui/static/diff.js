// Two texts side by side, line by line.
import { faint, h, plural } from './dom.js';
import { markChanges } from './marks.js';
import { diffArrays } from './third_party/jsdiff/diff/array.js';

const maxEdits = 2000; // lines; beyond it the lines are compared in the order in which they stand
const around = 3; // equal lines that are shown beside a change
const mostRows = 2000;

// sideBySide shows a comparison that the member has made. Without leftName, the key does not exist on the left.
export function sideBySide(leftName, rightName, { left, right, notes = [] }) {
  if (left === right) return faint(leftName ? `The values of ${leftName} and ${rightName} are identical.` : 'The key does not exist, and gets an empty value.');
  return [differences(leftName || 'no key', left, rightName, right), notes.length > 0 && faint(notes.join(' '))];
}

function differences(leftName, leftText, rightName, rightText) {
  const pairs = align(...[leftText, rightText].map(text => text ? text.split('\n') : []));
  const near = i => pairs.slice(Math.max(i - around, 0), i + around + 1).some(([a, b]) => a !== b);
  const side = (line, same, tag, sign) => h('td', null, line !== undefined && (same ? `  ${line}` : h(tag, null, `${sign} `, line)));
  const gap = text => h('tr', null, h('td', { colspan: 2, class: 'faint' }, `  … ${text}`));
  const rows = [];
  let i = 0;
  while (i < pairs.length && rows.length < mostRows) {
    const from = i;
    while (i < pairs.length && !near(i)) i++;
    if (i > from) {
      rows.push(gap(plural(i - from, 'unchanged line')));
      continue;
    }
    const [a, b] = pairs[i++];
    const [left, right] = a === b || a === undefined || b === undefined ? [a, b] : markChanges(a, b);
    rows.push(h('tr', null, side(left, a === b, 'del', '-'), side(right, a === b, 'ins', '+')));
  }
  if (i < pairs.length) rows.push(gap(`${plural(pairs.length - i, 'more line')} not shown`));
  return h('table', { class: 'diff', 'aria-label': 'Differences' },
    h('thead', null, h('tr', null, [leftName, rightName].map(name => h('th', { scope: 'col' }, name)))), h('tbody', null, rows));
}

// align returns pairs of lines, so that a longest common subsequence stands side by side. Where one
// text has no line there is undefined.
function align(a, b) {
  const changes = diffArrays(a, b, { maxEditLength: maxEdits }) ?? [{ removed: true, value: a }, { added: true, value: b }];
  const pairs = [];
  let [removed, added] = [[], []];
  for (const change of [...changes, { value: [] }]) {
    if (change.removed) removed = removed.concat(change.value);
    else if (change.added) added = added.concat(change.value);
    else {
      for (let i = 0; i < Math.max(removed.length, added.length); i++) pairs.push([removed[i], added[i]]);
      for (const line of change.value) pairs.push([line, line]);
      [removed, added] = [[], []];
    }
  }
  return pairs;
}
