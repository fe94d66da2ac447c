// The cluster: a box for each member, the doctor's findings, and the curves.
import { action } from './action.js';
import { curves } from './curves.js';
import { bytes, command, count, duration, facts, faint, fill, h, moment, plural, refill, refused, zone } from './dom.js';
import { post } from './member.js';
import { badge, mono, title } from './parts.js';

export function clusterView(place, { visitor, watch, signal }) {
  const members = h('ul', { class: 'boxes', id: 'members' });
  const numbers = faint();
  const [found, examine] = findings(visitor, signal);
  watch(cluster => {
    examine(cluster);
    refill(members, cluster.members.map(box));
    refill(numbers, 'Cluster ', mono(cluster.id), ', revision ', mono(cluster.revision));
  });
  return [
    title(h('h1', null, 'Cluster'), numbers),
    h('h2', { class: 'spoken' }, 'Members'), members,
    h('h2', null, 'Findings'), found,
    h('h2', null, `Last hour on ${visitor.member} `, h('span', { class: 'badge faint' }, zone())), curves(signal),
  ];
}

function box(m) {
  const wrong = text => text && h('span', { class: m.canWrite ? 'warn' : 'wrong' }, text);
  const well = m.canWrite && m.role !== 'leaderless';
  const tone = m.role === 'unknown' ? 'warn' : !well ? 'wrong' : m.role === 'leader' ? 'well' : 'faint';
  return h('li', { class: m.role === 'down' ? 'box down' : 'box' },
    h('h3', null, h('span', null, m.name), ' ', badge(tone, m.role)),
    facts(
      ['version', /^\d/.test(m.program) ? `unknown (etcd API ${m.program})` : m.program], // without metrics, only the API version is known
      ['lag', m.up && (m.lag === undefined ? 'unknown' : m.lag ? plural(m.lag, 'entry', 'entries') : 'none')],
      ['database', m.up && (m.quota > 0 ? `${bytes(m.used)} of ${bytes(m.quota)}` : bytes(m.used))],
      ['certificate', m.certificate && certificate(m.certificate)],
      ['address', m.endpoint && mono(m.endpoint.replace(/^https?:\/\//, ''))],
      ['waiting for', wrong(m.waits.join(', '))],
      ['error', wrong(m.fault)]),
    m.notices && h('ul', { class: 'notices', 'aria-label': 'Self-healing' }, m.notices.map(n => h('li', null,
      h('strong', null, n.mechanism), ' ', badge({ blocked: 'wrong', acted: 'well' }[n.state] ?? 'warn', n.state), h('p', null, n.text)))));
}

function certificate(end) {
  const left = (new Date(end) - Date.now()) / 1000;
  return h('span', { class: left <= 0 && 'wrong', title: moment(end) }, left > 0 ? `expires in ${duration(left)}` : 'expired');
}

// findings returns their element, and what keeps them in step with the surveys of the cluster.
function findings(visitor, signal) {
  const list = () => h('ul', { class: 'findings' });
  const [open, passed, summary, compared] = [list(), list(), h('summary'), h('div', { role: 'status', id: 'compared' })];
  const details = h('details', { hidden: true }, summary, passed);
  const aside = text => h('li', null, h('span'), h('div', null, text));
  let health; // that they were asked for
  let asking = false;
  const gist = cluster => JSON.stringify([cluster.verdict, cluster.members.map(m => [m.up, m.canWrite, m.waits])]);
  const update = async cluster => {
    if (gist(cluster) !== health) { // the old ones would contradict it
      fill(open, aside(faint('Running checks…')));
      details.hidden = true;
    }
    health = gist(cluster);
    if (asking) return;
    asking = true;
    const all = await post('findings', {}, signal).catch(error => refill(open, aside(refused(error))));
    asking = false;
    details.hidden = !all || health !== gist(cluster);
    if (details.hidden) return;
    const [fine, others] = [true, false].map(ok => all.filter(f => (f.severity === 'ok') === ok));
    refill(open, folded(others));
    refill(passed, fine.map(f => finding(f)));
    refill(summary, others.length ? '' : 'No action needed: ', `${plural(fine.length, 'check')} passed`);
  };
  const compare = action("Compare the members' data", signal, async () => {
    fill(compared, faint('Hashing the data on every member…'));
    const all = await post('findings', { hashes: true }, signal, true).finally(() => fill(compared));
    fill(compared, fill(list(), all.filter(f => f.check === 'data' || f.check === 'compaction').map(f => finding(f)))).scrollIntoView({ block: 'nearest' });
  });
  if (visitor.admin) details.append(h('p', null, compare.button), compare.status, compared);
  return [h('div', { id: 'findings' }, open, details), update];
}

// folded shows the root causes. Each is followed in the list by its consequences.
function folded(all) {
  const groups = [];
  for (const f of all) f.caused_by ? groups.at(-1).push(f) : groups.push([f]);
  return groups.map(([root, ...consequences]) => finding(root, consequences));
}

// Only commands that change nothing get a copy button.
const harmless = /^(sudo )?(journalctl|systemctl (status|show)|(docker|podman|kubectl) logs|kvctl (status|doctor|top|endpoint)|kvd (config check|backup (list|verify)))\b/;

// step shows one step of a remedy.
const step = spans => h('li', null, spans.map(span => span.command ? h('code', null, span.text) : span.text));

// finding shows one.
function finding(f, consequences = []) {
  const commands = f.steps.flat().filter(span => span.command && harmless.test(span.text)).map(span => span.text);
  const first = f.steps[0]?.[0];
  if (first && !first.command) first.text = first.text.replace(/^(?!kv|etcd)[a-z]/, letter => letter.toUpperCase());
  const colour = { ok: 'well', note: 'faint', warning: 'warn' }[f.severity] ?? 'wrong';
  return h('li', null, badge(colour, f.severity), h('div', null,
    h('p', null, h('strong', null, f.check), ': ', f.found),
    consequences.length > 0 && h('ul', { class: 'consequences', 'aria-label': 'Consequences' }, consequences.map(c => h('li', null, c.found))),
    f.steps.length > 0 && h('ul', { class: 'remedy', 'aria-label': 'What to do' }, f.steps.map(step)),
    h('div', { class: 'commands' }, [...new Set(commands)].map(command))));
}
