// The heat map of load over keys and time, and the hottest regions and keys.

/** @import { Cell, HeatMap, HotSpot } from './api.mjs' */
import { get } from './api.mjs';
import { PERIODS, slotTime, timeAxis } from './chart.mjs';
import { card, el, href, meter, position, regionLink, row, styled, table, tabs, tooltip } from './dom.mjs';
import * as format from './format.mjs';
import { key } from './keys.mjs';

/** @type {Record<string, (cell: Cell) => number>} */
const MEASURES = { all: cell => cell[0] + cell[1], reads: cell => cell[0], writes: cell => cell[1], bytes: cell => cell[2] };
/** From cold to hot, with increasing lightness. */
const PALETTE = [
  [20, 25, 45],
  [62, 36, 112],
  [160, 48, 118],
  [238, 110, 62],
  [253, 232, 150],
];
const LABEL_HEIGHT = 22;

/** @type {(share: number) => string} */
const color = share => {
  const place = Math.sqrt(share) * (PALETTE.length - 1);
  const [from, to] = [PALETTE[Math.floor(place)], PALETTE[Math.ceil(place)]];
  return `rgb(${from.map((channel, index) => Math.round(channel + (to[index] - channel) * (place % 1)))})`;
};

/** @type {(values: number[][], rows: number, peak: number) => HTMLCanvasElement} */
const paint = (values, rows, peak) => {
  const canvas = Object.assign(el('canvas'), { width: values.length, height: rows, role: 'img', ariaLabel: 'Heat map' });
  const context = /** @type {CanvasRenderingContext2D} */ (canvas.getContext('2d'));
  for (const [x, column] of values.entries()) {
    for (const [y, value] of column.entries()) {
      context.fillStyle = color(value / peak);
      context.fillRect(x, y, 1, 1);
    }
  }
  return canvas;
};

/** @type {(map: HeatMap, slot: number, index: number) => (Node | string)[]} */
const describe = ({ timeline, rows, columns }, slot, index) => {
  const cell = columns[slot].at(index);
  return [
    el('b', '', slotTime(timeline, slot)),
    row(key(rows[index].start_key, 'start'), 'to', key(rows[index + 1]?.start_key, 'end')),
    cell ? `${format.count(cell[0])} reads/s, ${format.count(cell[1])} writes/s, ${format.bytes(cell[2])}/s` : 'No data',
  ];
};

/** @type {(map: HeatMap, measure: string, height: number) => HTMLElement} */
export const heatMap = (map, measure, height) => {
  const { timeline, rows, columns } = map;
  const title = 'Load by key range';
  if (rows.length === 0) return card(title, '', el('p', 'empty', 'No reads or writes were sampled in this period.'));
  const values = columns.map(column => column.map(MEASURES[measure]));
  const peak = Math.max(1, ...values.flat());
  const canvas = styled(paint(values, rows.length, peak), { height: `${height}px` });
  tooltip(canvas, (x, y) => describe(map, Math.floor(x * columns.length), Math.floor(y * rows.length)));
  canvas.onclick = event => {
    location.hash = href('regions', { hex: rows[Math.floor(position(canvas, event)[1] * rows.length)].start_hex });
  };
  const stride = Math.ceil((rows.length * LABEL_HEIGHT) / height);
  const labels = rows.map(({ start_key }, index) => styled(key(start_key), { top: `${(100 * (index + 0.5)) / rows.length}%` }));
  const keyAxis = el('div', 'key-axis', ...labels.filter((_, index) => index % stride === stride >> 1));
  keyAxis.style.width = `${Math.max(...labels.map(label => label.textContent?.length ?? 0)) + 2}ch`;
  const scale = styled(el('i', 'scale'), { background: `linear-gradient(90deg, ${PALETTE.map(rgb => `rgb(${rgb})`)})` });
  const legend = row('0', scale, measure === 'bytes' ? `${format.bytes(peak)}/s` : `${format.count(peak)} keys/s`);
  return card(title, legend, el('div', 'plot', keyAxis, canvas, timeAxis(timeline)));
};

/** @type {[string, (spot: HotSpot) => Node | string, 'number'?][]} */
const SPOT_COLUMNS = [
  ['Region', spot => regionLink(spot.region)],
  ['Reads/s', spot => format.count(spot.load.reads), 'number'],
  ['Writes/s', spot => format.count(spot.load.writes), 'number'],
  ['Share', spot => row(format.percent(spot.share), meter(['orange', spot.share])), 'number'],
];

/** @type {import('./dom.mjs').Page} */
export const heatPage = params => {
  const [measure, measures] = tabs('heat', params, 'measure', { all: 'All', reads: 'Reads', writes: 'Writes', bytes: 'Bytes' });
  const [seconds, periods] = tabs('heat', params, 'seconds', PERIODS);
  return {
    controls: [measures, periods],
    async render() {
      const map = await get('heat', { seconds });
      const note = 'Sampled over the last 5 s';
      const regions = table(map.hot_regions, 'The cluster is idle.', SPOT_COLUMNS);
      const keys = table(map.hot_keys, 'No key stands out.', [['Key', spot => key(spot.key)], ...SPOT_COLUMNS]);
      return [
        heatMap(map, measure, 432),
        el('div', 'grid two', card('Hot regions', note, regions), card('Hot keys', note, keys)),
      ];
    },
  };
};
