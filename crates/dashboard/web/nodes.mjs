// Stores and PD members.

/** @import { ClusterNode, Store } from './api.mjs' */
import { badge, card, el, form, href, meter, muted, row, table } from './dom.mjs';
import * as format from './format.mjs';
import { profileLinks } from './profile.mjs';

/** Labels that stores set for their own use. */
const INTERNAL_LABELS = ['api-version', 'raft-lease-ms', 'store-level'];

/** @type {(store: Store) => string[]} */
const labels = store =>
  Object.entries(store.labels)
    .filter(([name]) => !INTERNAL_LABELS.includes(name))
    .map(pair => pair.join('='));

/** @type {(store: Store) => [import('./dom.mjs').Tone, string]} */
const state = store => {
  if (!store.is_up) return ['bad', 'down'];
  if (store.process?.is_disk_full) return ['bad', 'disk full'];
  return store.is_being_removed ? ['warn', 'removing'] : ['good', 'up'];
};

/** @type {(store: Store) => Node} */
const disk = ({ disk_used, disk_free, process }) => {
  const share = process?.is_disk_full ? 1 : disk_used / (disk_used + disk_free || 1);
  return row(meter([share > 0.8 ? 'bad' : 'blue', share]), format.bytes(disk_used), muted(`${format.bytes(disk_free)} free`));
};

/** @type {[string, (node: ClusterNode) => Node | string, 'number'?][]} */
const PROCESS_COLUMNS = [
  ['Uptime', node => format.age(node.process?.uptime_seconds), 'number'],
  ['Version', ({ process }) => (process ? Object.assign(row(process.version.split(' ')[0]), { title: process.version }) : '–')],
  ['Profile', profileLinks],
];

/** @type {import('./dom.mjs').Page} */
export const nodesPage = params => {
  const filter = params.get('filter') ?? '';
  const input = Object.assign(el('input'), { value: filter, placeholder: 'Address, label or state', ariaLabel: 'Filter stores' });
  return {
    controls: [form('Filter', [input], () => (location.hash = href('nodes', { filter: input.value })))],
    async render({ stores, members }) {
      const shown = stores.filter(store =>
        [store.id, store.address, state(store)[1], ...labels(store)].join(' ').includes(filter),
      );
      shown.sort((a, b) => Number(state(a)[0] === 'good') - Number(state(b)[0] === 'good'));
      const storeTable = table(shown, 'No store matches.', [
        ['Store', store => el('b', '', String(store.id))],
        ['Address', store => store.address],
        ['State', store => badge(...state(store))],
        ['Labels', store => el('span', 'row wrap', ...labels(store).map(label => badge('plain', label)))],
        ['Disk', disk],
        ['Regions', store => format.integer(store.regions), 'number'],
        ['Leaders', store => format.integer(store.leaders), 'number'],
        ['Requests/s', store => format.count(store.process?.requests), 'number'],
        ['Sync p99', store => format.latency(store.process?.log_p99), 'number'],
        ...PROCESS_COLUMNS,
      ]);
      members.sort((a, b) => a.name.localeCompare(b.name));
      const memberTable = table(members, 'PD is starting.', [
        ['Name', member => el('b', '', member.name)],
        ['Address', member => member.address],
        ['State', member => (member.is_up ? badge('good', 'up') : badge('bad', 'down'))],
        ['Role', member => (member.is_leader ? badge('info', 'leader') : badge('plain', 'follower'))],
        ...PROCESS_COLUMNS,
      ]);
      return [
        card('Stores', `${shown.length} of ${stores.length}, problems first`, storeTable),
        card('PD members', '', memberTable),
      ];
    },
  };
};
