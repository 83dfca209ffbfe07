// Line charts over time.

/** @import { History, Timeline } from './api.mjs' */
import { card, el, styled, svg, swatch, tooltip } from './dom.mjs';
import * as format from './format.mjs';

/** @typedef {[field: string, label: string, color: string]} Series */

export const PERIODS = { 300: '5 min', 900: '15 min', 3600: '1 h', 21600: '6 h' };

/** @type {(timeline: Timeline, slot: number) => string} */
export const slotTime = (timeline, slot) => format.clock(timeline.start_ms + slot * timeline.step_ms);

/** @type {(timeline: Timeline) => HTMLElement} */
export const timeAxis = timeline =>
  el('div', 'x-axis', ...[0, 0.5, 1].map(share => el('span', '', slotTime(timeline, share * timeline.slots))));

/** A round number of at least `peak`. @type {(peak: number, unit: format.Format) => number} */
const axisTop = (peak, unit) => {
  if (unit === format.percent) return 1;
  if (peak <= 0) return unit === format.latency ? 0.001 : 2;
  if (unit === format.bytes) return 2 ** Math.ceil(Math.log2(peak));
  const magnitude = 10 ** Math.floor(Math.log10(peak));
  return magnitude * ([1, 2, 3, 4, 6, 8].find(factor => factor * magnitude >= peak) ?? 10);
};

/** Draws each run of values on its own, so that missing data shows as a gap. @type {(values: (number | null)[], top: number, color: string) => Node[]} */
const paths = (values, top, color) => {
  let [line, area] = ['', ''];
  values.forEach((value, x) => {
    if (value === null) return;
    const point = `${x} ${100 - (100 * value) / top}`;
    const [isFirst, isLast] = [x - 1, x + 1].map(neighbor => typeof values[neighbor] !== 'number');
    line += isFirst ? `M${point}h0` : `L${point}`;
    area += `${isFirst ? `M${x} 100` : ''}L${point}${isLast ? 'V100Z' : ''}`;
  });
  return [
    styled(svg('path', { d: area }), { fill: `var(--${color})`, opacity: '0.08' }),
    styled(svg('path', { d: line }), { stroke: `var(--${color})` }),
  ];
};

/** @type {(history: History, title: string, unit: format.Format, ...series: Series[]) => HTMLElement} */
export const chart = ({ timeline, points }, title, unit, ...series) => {
  const values = series.map(([field]) => points.map(point => point?.[field] ?? null));
  const top = axisTop(Math.max(...values.flat().map(Number)), unit);
  const width = points.length - 1;
  const cursor = svg('path', { class: 'cursor' });
  const plot = svg(
    'svg',
    { viewBox: `0 0 ${width} 100`, preserveAspectRatio: 'none', role: 'img', 'aria-label': `Chart: ${title}` },
    svg('path', { class: 'rule', d: `M0 0H${width}M0 50H${width}M0 100H${width}` }),
    ...series.flatMap(([, , color], index) => paths(values[index], top, color)).reverse(),
    cursor,
  );
  tooltip(plot, x => {
    const slot = Math.round(x * width);
    cursor.setAttribute('d', `M${slot} 0V100`);
    const lines = series.map(([, label, color], index) => swatch(color, `${label}: ${unit(values[index][slot])}`));
    return [el('b', '', slotTime(timeline, slot)), ...lines];
  });
  const yAxis = el('div', 'y-axis', ...[unit(top), unit(top / 2), '0'].map(label => el('span', '', label)));
  const legend = el('span', 'row legend', ...series.map(([, label, color]) => swatch(color, label)));
  return card(title, legend, el('div', 'plot', yAxis, plot, timeAxis(timeline)));
};
