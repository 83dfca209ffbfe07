// CPU and heap flame graphs of any node.

import { request } from './api.mjs';
import { card, el, form, href, link, row, select, styled, tooltip } from './dom.mjs';
import * as format from './format.mjs';

/** @typedef {{name: string, weight: number, callees: Map<string, Frame>}} Frame */

const KINDS = { cpu: 'CPU', heap: 'Heap' };
/** Narrower frames appear only after zooming in. */
const SHARE_MIN = 0.002;
/** Frames of the standard library and the async runtime, which would bury Ferrite's own. */
const PLUMBING = /^<*(std|core|alloc|tokio|futures_util)::|^<[A-Z]\w? as |^__rust|^(clone3?|start_thread)$/;

/** Only a click within the dashboard starts a profile. A link from another site just fills in the form. */
let isRequested = false;

/** @type {(node: import('./api.mjs').ClusterNode) => Node | string} */
export const profileLinks = ({ address, process }) => {
  const links = Object.entries(KINDS).map(([kind, label]) => link(href('profile', { node: address, kind }), label));
  for (const anchor of links) anchor.onclick = () => (isRequested = true);
  return process ? row(...links) : '–';
};

/** Merges folded stacks into a tree. @type {(folded: string) => Frame} */
const parse = folded => {
  /** @type {Frame} */
  const root = { name: 'all', weight: 0, callees: new Map() };
  for (const [, stack, weight] of folded.matchAll(/^(.*) (\d+)$/gm)) {
    let frame = root;
    root.weight += Number(weight);
    for (const name of stack.split(';').filter((name, index, all) => index === all.length - 1 || !PLUMBING.test(name))) {
      const callee = frame.callees.get(name) ?? { name, weight: 0, callees: new Map() };
      frame.callees.set(name, callee);
      callee.weight += Number(weight);
      frame = callee;
    }
  }
  return root;
};

/** The functions of one crate share a color. @type {(name: string) => string} */
const color = name => {
  const hash = [...(name.match(/\w+/)?.[0] ?? '')].reduce((sum, letter) => (sum * 31 + letter.charCodeAt(0)) % 997, 0);
  return `hsl(${8 + (hash % 42)} 92% ${68 + (hash % 11)}%)`;
};

/** @type {(root: Frame, unit: format.Format) => Node} */
const flameGraph = (root, unit) => {
  const graph = el('div', 'flame');
  /** @type {(frame: Frame) => Node} */
  const bar = frame => {
    const button = styled(el('button', '', frame.name), { background: color(frame.name) });
    button.onclick = () => zoom(frame);
    tooltip(button, () => [el('code', '', frame.name), `${unit(frame.weight)}, ${format.percent(frame.weight / root.weight)}`]);
    return button;
  };
  /** @type {(frame: Frame, callerWeight: number, weightMin: number) => Node} */
  const draw = (frame, callerWeight, weightMin) => {
    const callees = [...frame.callees.values()].filter(callee => callee.weight >= weightMin).sort((a, b) => b.weight - a.weight);
    const below = el('div', 'callees', ...callees.map(callee => draw(callee, frame.weight, weightMin)));
    return styled(el('div', '', bar(frame), below), { width: `${(100 * frame.weight) / callerWeight}%` });
  };
  /** @type {(frame: Frame) => void} */
  const zoom = frame =>
    graph.replaceChildren(frame === root ? '' : bar(root), draw(frame, frame.weight, frame.weight * SHARE_MIN));
  zoom(root);
  return graph;
};

/** @type {(output: Element, query: {node: string, kind: string, seconds: string}, closed: AbortSignal) => Promise<void>} */
const record = async (output, query, closed) => {
  const isHeap = query.kind === 'heap';
  const title = `${isHeap ? 'Memory allocated and not freed' : 'CPU time'} on ${query.node} in ${query.seconds} s`;
  const say = (/** @type {string} */ text) => output.replaceChildren(card(title, '', el('p', 'empty', text)));
  say('Recording…');
  try {
    const root = parse(await (await request('profile', query, closed)).text());
    if (root.weight === 0) return say('Nothing was sampled. Try again under load, or for longer.');
    /** @type {format.Format} */
    const unit = isHeap ? format.bytes : samples => `${format.integer(samples)} samples`;
    output.replaceChildren(card(title, `${unit(root.weight)}. Click a frame to zoom.`, flameGraph(root, unit)));
  } catch (error) {
    say(format.message(error));
  }
};

/** @type {import('./dom.mjs').Page} */
export const profilePage = (params, closed) => {
  const node = select('Node', {}, null);
  const kind = select('Kind', KINDS, params.get('kind'));
  const seconds = select('Duration', { 5: '5 s', 15: '15 s', 60: '60 s' }, null);
  const output = el('div', '', card('Flame graph', '', el('p', 'empty', 'Choose a node, and record a profile.')));
  const start = () => record(output, { node: node.value, kind: kind.value, seconds: seconds.value }, closed);
  return {
    controls: [form('Record', [node, kind, seconds], start)],
    async render({ stores, members }) {
      if (node.length === 0) {
        for (const each of [...stores, ...members]) {
          const label = `${'id' in each ? `Store ${each.id}` : each.name} (${each.address})`;
          node.add(new Option(label, each.address, false, each.address === params.get('node')));
        }
      }
      if (isRequested) start();
      isRequested = false;
      return [output];
    },
  };
};
