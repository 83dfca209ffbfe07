// One node's charts and events.

/** @import { ClusterNode, History } from './api.mjs' */
import { get } from './api.mjs';
import { PERIODS, chart } from './chart.mjs';
import { el, stats, tabs } from './dom.mjs';
import { eventList } from './events.mjs';
import * as format from './format.mjs';

/** @type {(node: ClusterNode) => string} */
export const version = node => node.version ?? node.process?.version.split(' ')[0] ?? '–';

/** @type {(history: History) => HTMLElement[]} */
const processCharts = history => [
  chart(history, 'CPU', format.count, ['cpu', 'cores', 'blue']),
  chart(history, 'Memory', format.bytes, ['memory', 'resident', 'blue']),
  chart(history, 'Open files', format.count, ['open_files', 'files and sockets', 'blue']),
];

/** @type {(history: History) => HTMLElement[]} */
const storeCharts = history => [
  chart(history, 'Requests per second', format.count, ['reads', 'reads', 'blue'], ['writes', 'writes', 'orange']),
  chart(history, 'Latency, p99', format.latency, ['read_p99', 'reads', 'blue'], ['write_p99', 'writes', 'orange']),
  chart(history, 'Raft log write and sync', format.latency, ['log_p99', 'p99', 'purple']),
  chart(history, 'Regions', format.count, ['regions', 'replicas', 'blue'], ['leaders', 'leaders', 'orange']),
  chart(history, 'Disk', format.bytes, ['disk_used', 'used', 'blue'], ['compaction_backlog', 'compaction backlog', 'orange']),
  chart(history, 'Lag behind the leaders', format.bytes, ['lag', 'entries and snapshots', 'orange']),
  chart(
    history,
    'Caches',
    format.bytes,
    ['block_cache', 'blocks', 'blue'],
    ['row_cache', 'rows', 'teal'],
    ['memtables', 'memtables', 'orange'],
    ['entry_cache', 'Raft entries', 'purple'],
  ),
  chart(history, 'Block cache', format.percent, ['cache_hit_share', 'hits', 'teal']),
];

/** @type {import('./dom.mjs').Page} */
export const nodePage = params => {
  const address = params.get('address') ?? '';
  const [seconds, periods] = tabs('nodes', params, 'seconds', PERIODS);
  return {
    controls: [periods],
    async render({ stores, members, time_ms }) {
      const store = stores.find(store => store.address === address);
      const member = members.find(member => member.address === address);
      const node = store ?? member;
      if (!node) throw new Error(`${address} is not a store or PD member of this cluster.`);
      const [history, events] = await Promise.all([get('node-history', { address, seconds }), get('events')]);
      const downSince = node.down_since_ms ? `since ${format.moment(node.down_since_ms, time_ms)}` : '';
      const timestamps = chart(history, 'Timestamp latency', format.latency, ['tso_p99', 'p99', 'purple']);
      return [
        stats(
          store ? ['Store', String(store.id), address] : ['PD member', member?.name ?? '', address],
          node.is_up ? ['State', 'up', `for ${format.age(node.process?.uptime_seconds)}`] : ['State', 'down', downSince, 'bad'],
          ['Version', version(node), node.process?.version.split(' ')[1] ?? 'last known'],
        ),
        el('div', 'grid three', ...processCharts(history), ...(store ? storeCharts(history) : [timestamps])),
        eventList(events.filter(event => [address, ...(node.process_addresses ?? [])].includes(event.node ?? ''))),
      ];
    },
  };
};
