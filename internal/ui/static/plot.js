// A line chart with axes. The pointer or the arrow keys select a point, whose value is then shown.
import { fill, h, moment } from './dom.js';

/**
 * A time in Unix seconds, and the value measured then, if any.
 * @typedef {{time: number, value?: number}} Point
 */

/**
 * Returns the top of an axis: a round number whose half is also round.
 * @param {number} highest
 */
function axisTop(highest) {
  const unit = 10 ** Math.floor(Math.log10(highest));
  return unit * ([1, 2, 4, 6, 8].find(factor => factor * unit >= highest) ?? 10);
}

/**
 * Splits the points that have values into runs without gaps.
 * @param {Point[]} points
 * @param {number} step seconds between points
 */
function runsOf(points, step) {
  /** @type {Point[][]} */
  const runs = [];
  for (const p of points) {
    if (p.time - runs.at(-1)?.at(-1).time < 2 * step) runs.at(-1).push(p);
    else runs.push([p]);
  }
  return runs;
}

/**
 * Creates a chart. It stays in the document across updates, so it keeps the focus and the selection.
 * @param {string} name
 * @param {(value: number) => string} text formats a value
 * @param {number} minTop the lowest top of the vertical axis
 * @returns {{element: Element, update: (points: Point[], span: number, step: number) => void}}
 */
export function plot(name, text, minTop) {
  const [line, isolated, shade, cursor, dot] = ['line', 'isolated', 'fill', 'cursor', 'dot'].map(kind => h('path', { class: kind }));
  const [yAxis, xAxis] = ['y', 'x'].map(axis => h('div', { class: axis, 'aria-hidden': true }));
  const tip = /** @type {HTMLElement} */ (h('div', { class: 'tip', hidden: true }));
  /** @type {Point[]} */
  let measured = [];
  /** @type {number | undefined} */
  let selected; // the time of the selected point
  let [start, seconds, top] = [0, 1, minTop];
  const x = (/** @type {Point} */ p) => (100 * (p.time - start) / seconds).toFixed(2);
  const y = (/** @type {Point} */ p) => (100 - 100 * p.value / top).toFixed(1);
  const nearest = (/** @type {number} */ time) =>
    measured.reduce((best, p, i) => Math.abs(p.time - time) < Math.abs(measured[best].time - time) ? i : best, 0);

  /** @param {number} [time] */
  function select(time) {
    const index = time === undefined ? measured.length - 1 : nearest(time);
    const p = measured[index];
    const label = p ? `${text(p.value)} at ${moment(p.time * 1000).slice(11)}` : 'no data';
    selected = time === undefined ? undefined : p?.time;
    tip.hidden = selected === undefined;
    area.setAttribute('aria-valuemax', String(Math.max(measured.length - 1, 0)));
    area.setAttribute('aria-valuenow', String(Math.max(index, 0)));
    area.setAttribute('aria-valuetext', label);
    cursor.setAttribute('d', tip.hidden ? '' : `M${x(p)} 0V100`);
    dot.setAttribute('d', tip.hidden ? '' : `M${x(p)} ${y(p)}h0`);
    if (tip.hidden) return;
    tip.textContent = label;
    Object.assign(tip.style, { left: `${x(p)}%`, translate: `-${x(p)}%`, top: p.value > top / 2 ? '66%' : '4%' });
  }

  /** @param {PointerEvent} event */
  function onpointermove(event) {
    const { left, width } = area.getBoundingClientRect();
    select(start + seconds * (event.clientX - left) / width);
  }

  /** @param {KeyboardEvent} event */
  function onkeydown(event) {
    const index = nearest(selected ?? start + seconds);
    const wanted = { ArrowLeft: index - 1, ArrowRight: index + 1, Home: 0, End: measured.length - 1 }[event.key];
    if (event.key === 'Escape') select();
    if (!measured[wanted]) return;
    event.preventDefault();
    select(measured[wanted].time);
  }

  const area = h('div', {
    class: 'area', tabindex: 0, role: 'slider', 'aria-label': name, 'aria-valuemin': 0, onpointermove, onkeydown,
    onpointerleave: () => select(), onblur: () => select(), onfocus: () => select(selected ?? start + seconds),
  }, h('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', 'aria-hidden': true },
    h('path', { class: 'grid', d: 'M0 0H100M0 50H100M0 100H100' }), shade, line, isolated, cursor, dot), tip);

  return {
    element: h('div', { class: 'plot' }, yAxis, area, xAxis),
    update(points, span, step) {
      [start, seconds] = [points.at(-1).time - span, span];
      measured = points.filter(p => p.value !== undefined && p.time >= start);
      top = axisTop(Math.max(minTop, ...measured.map(p => p.value)));
      const runs = runsOf(measured, step);
      const trace = (/** @type {Point[]} */ run) => `M${run.map(p => `${x(p)} ${y(p)}`).join('L')}h0`;
      line.setAttribute('d', runs.map(trace).join(''));
      isolated.setAttribute('d', runs.filter(run => run.length === 1).map(trace).join(''));
      shade.setAttribute('d', runs.map(run => `${trace(run)}V100H${x(run[0])}Z`).join(''));
      fill(yAxis, [top, top / 2, 0].map(value => h('span', null, text(value))));
      fill(xAxis, [0, 0.5, 1].map(part => h('span', null, moment((start + part * span) * 1000).slice(11, span < 600 ? 19 : 16))));
      select(selected);
    },
  };
}
