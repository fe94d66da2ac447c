// One key: its value, its lease, its past, and two of its versions side by side.
import { action } from './action.js';
import { placeLink } from './address.js';
import { authors } from './authors.js';
import { codeBlock } from './code.js';
import { sideBySide } from './diff.js';
import { bytes, count, duration, facts, faint, fill, fillKeepingFocus, h, link, moment, refused, row, table } from './dom.js';
import { post, follow, poll, show } from './member.js';
import { banner, breadcrumbs, button, keyName, mono, title } from './parts.js';
import { valueButtons } from './value.js';
import { outcomes } from './write.js';

const formatNames = { json: 'JSON', yaml: 'YAML', text: 'Text', hex: 'Hex' };

export function keyView(place, context) {
  const { go, amend, signal } = context;
  const { key, revision = '0', separator = '/' } = place;
  const [value, comparison] = [h('div', { id: 'value' }), h('div', { id: 'comparison' })];
  let { format, picked = {} } = place; // the user's choices of a format and in the history, to which Back returns
  const latest = () => placeLink('Show the latest', { view: 'key', key, separator }, go);
  const past = h('div', { id: 'past', hidden: true });
  const [actions, news] = [h('div', { class: 'row' }), h('div', { id: 'news', role: 'status' })];
  let known; // the revision that is shown, or 0 if the key does not exist
  let drawn = new AbortController(); // ends when another version is shown
  let comparing = false; // the user has used the history, which then stays as it is
  for (const type of ['click', 'change']) past.addEventListener(type, () => { comparing = true; });

  async function refresh() {
    let v;
    try {
      v = await post('key', { key, revision, format, known }, signal);
    } catch (error) {
      known = error.status === 404 ? '0' : undefined;
      if (error.silent && value.hasChildNodes()) return; // the frame reports it, and dims the view
      drawn.abort();
      past.hidden = true;
      for (const part of [actions, news]) fill(part);
      fillKeepingFocus(value, refused(error), revision !== '0' && h('p', null, latest()));
      return;
    }
    if (v.unchanged) return;
    fill(news, v.deleted ? banner('warn', `This key was deleted at revision ${v.deleted}. Its last version is shown.`)
      : known && faint(`This key changed while it was open. Updated at ${moment(Date.now()).slice(11)}.`));
    known = v.deleted ? '0' : v.revision;
    drawn.abort();
    drawn = new AbortController();
    fillKeepingFocus(value, describe(v, AbortSignal.any([signal, drawn.signal])));
    fillKeepingFocus(actions, v.writable && (v.deleted || revision !== '0'
      ? button('Restore this version', () => go({ view: 'restore', key, source: v.revision, separator }), 'primary')
      : [button('Delete', () => go({ view: 'delete', key, separator }), 'danger'), button('Edit', () => go({ view: 'edit', key, separator }), 'primary')]));
  }

  function describe(v, signal) {
    const text = h('div', null, rendering(v));
    const choose = ({ target }) => {
      format = target.value;
      amend({ format });
      for (const button of target.parentNode.children) button.setAttribute('aria-pressed', button === target);
      show(text, signal, async () => rendering(await post('key', { key, revision: v.revision, format }, signal)));
    };
    past.hidden = false;
    if (!comparing) drawHistory(v);
    return [
      revision !== '0' && faint('This may not be the latest version. ', latest()),
      h('div', { class: 'card' },
        h('div', { class: 'bar' },
          h('div', { class: 'row segments', role: 'group', 'aria-label': 'Format' },
            v.formats.map(f => h('button', { value: f, 'aria-pressed': String(f === v.format), onclick: choose }, formatNames[f]))),
          valueButtons(key, v, signal)),
        text),
      facts(
        ['version', `${count(v.version)}, written at revision ${v.revision}`],
        ['created', `at revision ${v.created}`],
        ['size', bytes(v.size)],
        ['lease', v.lease ? lease(v.lease, signal) : 'none'],
        ['read-only', v.readOnly]),
    ];
  }

  function drawHistory(v) {
    const versionLink = (text, revision) => placeLink(text, { view: 'key', key, revision, separator }, go);
    const pick = fields => amend({ picked: picked = { ...picked, ...fields } });
    fill(past, h('h2', null, 'History'), h('div', { class: 'beside' },
      h('div', null, versions(key, v.revision, signal, { versionLink, compare, picked, pick })), fill(comparison)));
  }

  if (revision === '0') poll(signal, 2, refresh);
  else refresh();

  function compare(left, right) {
    if (!comparison.hasChildNodes()) fill(comparison, faint('Comparing the versions…'));
    show(comparison, signal, async () => {
      const c = await post('compare', { key, left, right, format }, signal);
      return sideBySide(c.leftVersion && `version ${c.leftVersion.version}`, `version ${c.rightVersion.version}`, c);
    });
  }

  return [
    breadcrumbs(key, separator, go),
    title(h('h1', null, keyName(key)), actions), outcomes(place, context), news, value, past,
    context.visitor.admin && authors(key, signal),
  ];
}

// The managedFields of a Kubernetes object are often longer than the rest. As in kubectl, they are hidden at first.
const managedFields = { yaml: /^ {2}managedFields:\n( {4}.*\n)+/m, json: /^ {4}"managedFields": \[\n[^]*?^ {4}\],?\n/m };

function rendering(v) {
  const short = v.kubernetes && v.format in managedFields ? v.text.replace(managedFields[v.format], '') : v.text;
  const block = h('div', null, codeBlock(short, v.format));
  const toggle = ({ target }) => {
    const hide = block.textContent === v.text;
    fill(block, codeBlock(hide ? short : v.text, v.format));
    fill(target, hide ? 'Show managedFields' : 'Hide managedFields');
  };
  return [
    (v.note || short !== v.text) && faint(v.note, ' ', short !== v.text && link('Show managedFields', toggle)),
    v.bytes ? block : faint('The value is empty.'),
    v.cut && faint('The value is truncated. Download it to see all of it.'),
  ];
}

const lease = (id, signal) => follow(h('div'), signal, 5, async () => {
  const { granted, left } = await post('lease', { lease: id }, signal);
  if (!granted) return [mono(id), ', expired or revoked'];
  return [mono(id), left === undefined ? `, TTL ${duration(granted)}; the remaining time is unknown without a leader` : `, ${duration(left)} left of ${duration(granted)}`];
});

// versions lists those from a revision back. At first the two newest are compared. picked has the number of rows and
// the two revisions that the user has chosen before, and pick records such choices.
function versions(key, revision, signal, { versionLink, compare, picked, pick }) {
  const [list, end] = [table('Versions', ['version', 'revision', 'size', 'left', 'right'], []), h('div')];
  const rows = list.tBodies[0];
  const chosen = side => list.querySelector(`input[name=${side}]:checked`)?.value;
  const compareChosen = () => chosen('left') && chosen('right') && compare(chosen('left'), chosen('right'));
  const radio = (side, v, preferred) => h('input', {
    type: 'radio', name: side, value: v.revision, checked: picked[side] ? picked[side] === v.revision : preferred, 'aria-label': `version ${v.version} on the ${side}`,
  });
  list.addEventListener('change', () => {
    pick({ left: chosen('left'), right: chosen('right') });
    compareChosen();
  });
  let next = revision;
  const older = action('Older versions', signal, async () => {
    const first = !rows.children.length;
    do {
      const a = await post('past', { key, revision: next }, signal);
      const above = rows.children.length;
      rows.append(...a.versions.map((v, i) => row([
        versionLink(count(v.version), v.revision), v.revision, bytes(v.size), radio('left', v, above + i === 1), radio('right', v, above + i === 0)])));
      fill(end, a.compacted && faint('Older versions have been compacted. To read them from a backup, use kvctl get --backup --at.'));
      next = a.next;
      older.button.hidden = !next;
    } while (next && rows.children.length < picked.rows);
    if (first) compareChosen();
    else pick({ rows: rows.children.length });
  });
  older.button.hidden = true;
  older.start();
  return [list, older.button, older.status, end];
}
