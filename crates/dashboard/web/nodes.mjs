// Stores and PD members.

/** @import { BrokenLink, ClusterNode, Store, Zone } from './api.mjs' */
import { get } from './api.mjs';
import { chart } from './chart.mjs';
import { badge, card, el, form, href, meter, muted, nodeLink, row, table } from './dom.mjs';
import { encryptionCards } from './encryption.mjs';
import * as format from './format.mjs';
import { nodePage, version } from './node.mjs';
import { profileLinks } from './profile.mjs';

/** Labels that stores set for their own use. */
const INTERNAL_LABELS = ['api-version', 'ferrite-version', 'raft-lease-ms', 'store-level'];
/** The charts compare as many stores as there are colors. */
const COLORS = ['blue', 'orange', 'teal', 'purple', 'good', 'muted'];

/** @type {(store: Store) => string[]} */
const labels = store =>
  Object.entries(store.labels)
    .filter(([name]) => !INTERNAL_LABELS.includes(name))
    .map(pair => pair.join('='));

/** @type {(node: ClusterNode & {is_being_removed?: boolean}) => [import('./dom.mjs').Tone, string]} */
const state = node => {
  if (!node.is_up) return ['bad', 'down'];
  if (node.writes?.forked_replicas) return ['bad', 'forked'];
  if (node.writes?.is_disk_hung) return ['bad', 'disk hung'];
  // A PD member shares the report of its process with the store.
  if ('id' in node && node.process?.is_disk_full) return ['bad', 'disk full'];
  if (node.writes?.quarantined_replicas) return ['warn', 'behind'];
  if (node.writes?.is_disk_slow) return ['warn', 'disk slow'];
  return node.is_being_removed ? ['warn', 'draining'] : ['good', 'up'];
};

/** @type {(store: Store) => Node} */
const disk = ({ disk_used, disk_free, process }) => {
  // A new PD leader has no figures until the store's next heartbeat.
  if (disk_used + disk_free === 0) return muted('–');
  const share = process?.is_disk_full ? 1 : disk_used / (disk_used + disk_free);
  return row(meter([share > 0.8 ? 'bad' : 'blue', share]), format.bytes(disk_used), muted(`${format.bytes(disk_free)} free`));
};

/** @type {(store: Store) => Node} */
const lag = ({ lag }) => {
  if (!lag) return muted('–');
  const left = lag.seconds_left === null ? [] : [muted(`${format.age(lag.seconds_left)} left`)];
  return el('span', 'row wrap', format.bytes(lag.bytes), ...left, ...(lag.write_limit ? [badge('warn', 'slows writes')] : []));
};

/** @type {[string, (node: ClusterNode) => Node | string, 'number'?][]} */
const PROCESS_COLUMNS = [
  ['Uptime', node => format.age(node.process?.uptime_seconds), 'number'],
  ['Version', node => Object.assign(row(version(node)), { title: node.process?.version ?? '' })],
  ['Profile', profileLinks],
];

/** @type {(node: ClusterNode, state: Node, nowMs: number) => Node} */
const withDownSince = ({ down_since_ms }, state, nowMs) =>
  down_since_ms ? el('span', 'row wrap', state, muted(`since ${format.moment(down_since_ms, nowMs)}`)) : state;

/** @type {(links: BrokenLink[]) => HTMLElement[]} */
const linkCards = links => {
  if (links.length === 0) return [];
  const body = table(links, '', [
    ['From', link => row(el('b', '', link.from), nodeLink(link.from_address))],
    ['To', link => row(el('b', '', link.to), nodeLink(link.to_address))],
    ['State', () => badge('bad', 'nothing arrives')],
  ]);
  return [card('Broken links', 'one row for each direction', body)];
};

/** @type {(zone: Zone) => Node} */
const survival = ({ survives_loss }) => {
  if (survives_loss === null) return badge('plain', 'unknown');
  return survives_loss ? badge('good', 'yes') : badge('warn', 'no');
};

/** @type {(zones: Zone[]) => HTMLElement[]} */
const zoneCards = zones => {
  if (zones.length === 0) return [];
  const body = table(zones, '', [
    ['Zone', zone => el('b', '', zone.name)],
    ['May fail', zone => el('span', 'row wrap', survival(zone), muted(zone.outcome))],
    ['Stores', zone => format.integer(zone.stores), 'number'],
    ['PD members', zone => format.integer(zone.members), 'number'],
  ]);
  return [card('Zones', '', body)];
};

/** Charts with a line per store. @type {(stores: Store[]) => Promise<HTMLElement[]>} */
const comparison = async stores => {
  // The tables are still useful if the histories fail to load.
  const requests = stores.map(({ address }) => get('node-history', { address, seconds: '900' }));
  const histories = await Promise.all(requests).catch(() => []);
  if (histories.length === 0) return [];
  const [{ timeline, points }] = histories;
  /** @type {(title: string, unit: format.Format, field: string) => HTMLElement} */
  const compare = (title, unit, field) => {
    const merged = points.map((_, slot) =>
      Object.fromEntries(histories.map((history, index) => [index, history.points[slot]?.[field] ?? null])),
    );
    /** @type {import('./chart.mjs').Series[]} */
    const series = stores.map((store, index) => [String(index), `store ${store.id}`, COLORS[index]]);
    return chart({ timeline, points: merged }, title, unit, ...series);
  };
  const charts = [
    compare('CPU cores', format.count, 'cpu'),
    compare('Memory', format.bytes, 'memory'),
    compare('Leaders', format.count, 'leaders'),
    compare('Reads per second', format.count, 'reads'),
    compare('Writes per second', format.count, 'writes'),
    compare('Raft log sync, p99', format.latency, 'log_p99'),
  ];
  return [el('div', 'grid three', ...charts)];
};

/** @type {import('./dom.mjs').Page} */
export const nodesPage = (params, closed) => {
  if (params.has('address')) return nodePage(params, closed);
  const filter = params.get('filter') ?? '';
  const input = Object.assign(el('input'), { value: filter, placeholder: 'Address, label or state', ariaLabel: 'Filter stores' });
  return {
    controls: [form('Filter', [input], () => (location.hash = href('nodes', { filter: input.value })))],
    async render({ stores, members, time_ms, broken_links = [], zones = [] }) {
      const shown = stores.filter(store =>
        [store.id, store.address, state(store)[1], ...labels(store)].join(' ').includes(filter),
      );
      shown.sort((a, b) => Number(state(a)[0] === 'good') - Number(state(b)[0] === 'good'));
      const storeTable = table(shown, 'No store matches.', [
        ['Store', store => el('b', '', String(store.id))],
        ['Address', store => nodeLink(store.address)],
        ['State', store => withDownSince(store, badge(...state(store)), time_ms)],
        ['Labels', store => el('span', 'row wrap', ...labels(store).map(label => badge('plain', label)))],
        ['Disk', disk],
        ['Lag', lag],
        ['Regions', store => format.integer(store.regions), 'number'],
        ['Leaders', store => format.integer(store.leaders), 'number'],
        ['Requests/s', store => format.count(store.process?.requests), 'number'],
        ['Sync p99', store => format.latency(store.process?.log_p99), 'number'],
        ...PROCESS_COLUMNS,
      ]);
      members.sort((a, b) => a.name.localeCompare(b.name));
      const memberTable = table(members, 'PD is starting.', [
        ['Name', member => el('b', '', member.name)],
        ['Address', member => nodeLink(member.address)],
        ['State', member => withDownSince(member, badge(...state(member)), time_ms)],
        ['Role', member => (member.is_leader ? badge('info', 'leader') : badge('plain', 'follower'))],
        ['CPU', member => format.percent(member.process?.cpu), 'number'],
        ['Memory', member => format.bytes(member.process?.memory), 'number'],
        ...PROCESS_COLUMNS,
      ]);
      return [
        ...linkCards(broken_links),
        card('Stores', `${shown.length} of ${stores.length}, problems first`, storeTable),
        card('PD members', '', memberTable),
        ...zoneCards(zones),
        ...encryptionCards([...shown, ...members]),
        ...(await comparison(shown.slice(0, COLORS.length).sort((a, b) => a.id - b.id))),
      ];
    },
  };
};
