// Curves of the last hour. Each says in words what it shows: the newest value.
import { bytes, faint, fill, h, round } from './dom.js';
import { post, poll, show } from './member.js';
import { plot } from './plot.js';

const hour = 3600;
const milliseconds = seconds => `${round(seconds * 1000)} ms`;

const kinds = [
  { field: 'writes', name: 'writes per second', text: round },
  { field: 'put', name: 'put latency, p99', text: milliseconds, minTop: 0.001 },
  { field: 'inUse', name: 'space in use', text: bytes },
  { field: 'reads', name: 'reads per second', text: round },
  { field: 'sync', name: 'sync latency, p99', text: milliseconds, minTop: 0.001 },
  { field: 'leaderChanges', name: 'leader changes', text: round, summed: true },
];

export function curves(signal) {
  const element = h('div', { class: 'boxes', id: 'curves' });
  const charts = kinds.map(curve);
  const figures = charts.map(([figure]) => figure);
  const make = async () => {
    const { points, step } = await post('curves', {}, signal);
    if (!points.length) return faint(`The first data point appears ${step} seconds after the member starts.`);
    for (const [, update] of charts) update(points, step);
    return figures;
  };
  poll(signal, 10, () => show(element, signal, make, (_, made) => (made !== figures || !figures[0].isConnected) && fill(element, made)));
  return element;
}

function curve({ field, name, text, summed, minTop = 2 }) {
  const [now, chart] = [h('span'), plot(name, text, minTop)];
  const update = (points, step) => {
    const values = points.map(p => p[field] ?? 0);
    const [newest, end] = [points.at(-1)[field], points.at(-1).time];
    const span = Math.min(Math.max(end - points[0].time, step), hour); // a member that has just started fills the width, too
    fill(now, summed ? text(values.reduce((a, b) => a + b)) : newest === undefined ? 'none' : text(newest));
    chart.update(points.map(p => ({ time: p.time, value: p[field] })), span, step);
  };
  return [h('figure', null, h('figcaption', null, h('span', null, name), ' ', now), chart.element), update];
}
