// The first page: the health verdict, totals and charts.

/** @import { History, Overview, Repair } from './api.mjs' */
import { get } from './api.mjs';
import { PERIODS, chart } from './chart.mjs';
import { TONES, badge, el, icon, muted, stats, tabs, withCode } from './dom.mjs';
import * as format from './format.mjs';
import { heatMap } from './heat.mjs';

const HEADLINES = {
  healthy: 'The cluster is healthy',
  degraded: 'The cluster is degraded',
  critical: 'The cluster needs attention now',
};

/** @type {(repair: Repair) => HTMLParagraphElement} */
const repairLine = ({ regions, bytes, regions_blocked, seconds_left }) => {
  const count = `${format.integer(regions)} ${regions === 1 ? 'region' : 'regions'}`;
  const time = seconds_left === null ? '' : `, about ${format.age(seconds_left)}`;
  const blocked = regions_blocked > 0 ? `${format.integer(regions_blocked)} waiting for a quorum or a suitable store.` : '';
  return el('p', '', badge(TONES.notice, 'repair'), ` ${count} (${format.bytes(bytes)}) left${time}. `, muted(blocked));
};

/** @type {(overview: Overview) => HTMLElement} */
const banner = ({ health: { verdict, reasons }, time_ms, repair }) => {
  const lines = reasons.map(({ severity, message, action, since_ms }) => {
    const since = since_ms && severity !== 'notice' ? `Since ${format.moment(since_ms, time_ms)}. ` : '';
    return el('p', '', badge(TONES[severity], severity), ' ', ...withCode(`${message}. `), muted(since, ...withCode(action)));
  });
  if (lines.length === 0) lines.push(el('p', 'muted', 'Every node can write, and no other problem is known.'));
  if (repair && repair.regions > 0) lines.push(repairLine(repair));
  const symbol = icon(verdict === 'healthy' ? 'M5 13l5 5 9-11' : 'M12 5v9M12 19v.1');
  const section = el(
    'section',
    `card health ${TONES[verdict]}`,
    symbol,
    el('div', '', el('h2', '', HEADLINES[verdict]), ...lines),
  );
  return Object.assign(section, { ariaLabel: 'Health' });
};

/** @type {(overview: Overview) => [note: string, tone?: 'bad' | 'warn']} */
const replication = ({ regions_down, regions_lacking, stores, members }) => {
  if (!members.some(member => member.is_leader)) return ['as last reported', 'warn'];
  if (regions_down > 0) return [`${format.integer(regions_down)} unavailable`, 'bad'];
  if (regions_lacking > 0 && stores.length > 1) return [`${format.integer(regions_lacking)} under-replicated`, 'warn'];
  return [`${format.integer(stores.reduce((sum, store) => sum + store.regions, 0))} replicas`];
};

/** Matches the alert FerriteBackupOld in a cluster without schedules. */
const BACKUP_AGE_MS_MAX = 26 * 3600 * 1000;

/** @type {(overview: Overview) => [value: string, note: string, tone?: 'warn']} */
const lastBackup = ({ last_backup_ms, backup_age_ms_max, time_ms }) => {
  if (typeof last_backup_ms !== 'number') return ['–', 'none yet'];
  const seconds = Math.max(0, Math.round((time_ms - last_backup_ms) / 1000));
  const isOld = seconds * 1000 > (backup_age_ms_max ?? BACKUP_AGE_MS_MAX);
  return [`${format.age(seconds)} ago`, format.dateTime(last_backup_ms), isOld ? 'warn' : undefined];
};

/** @type {(overview: Overview, history: History) => HTMLElement} */
const totals = (overview, history) => {
  const { stores, members } = overview;
  const now = history.points.at(-1) ?? {};
  const [storesUp, membersUp] = [stores, members].map(nodes => nodes.filter(node => node.is_up).length);
  const leader = members.find(member => member.is_leader);
  const free = stores.reduce((sum, store) => sum + store.disk_free, 0);
  return stats(
    [
      'Stores up',
      `${storesUp} / ${stores.length}`,
      `${stores.length - storesUp || 'none'} down`,
      storesUp < stores.length ? 'bad' : undefined,
    ],
    [
      'PD members up',
      `${membersUp} / ${members.length}`,
      leader ? `${leader.name} leads` : 'no leader',
      membersUp < members.length ? 'bad' : undefined,
    ],
    ['Regions', format.integer(overview.regions), ...replication(overview)],
    ['Reads per second', format.count(now.reads), `p99 ${format.latency(now.read_p99)}`],
    ['Writes per second', format.count(now.writes), `p99 ${format.latency(now.write_p99)}`],
    ['Disk used', format.bytes(now.disk_used), `${format.bytes(free)} free`],
    ['Last backup', ...lastBackup(overview)],
  );
};

/** @type {(history: History) => HTMLElement[]} */
const charts = history => [
  chart(history, 'Requests per second', format.count, ['reads', 'reads', 'blue'], ['writes', 'writes', 'orange']),
  chart(history, 'Read latency', format.latency, ['read_p50', 'p50', 'teal'], ['read_p99', 'p99', 'purple']),
  chart(history, 'Write latency', format.latency, ['write_p50', 'p50', 'teal'], ['write_p99', 'p99', 'purple']),
  chart(
    history,
    'Errors per second',
    format.count,
    ['region_errors', 'region', 'blue'],
    ['key_errors', 'key', 'orange'],
    ['other_errors', 'other', 'bad'],
  ),
  chart(history, 'Disk used', format.bytes, ['disk_used', 'all stores', 'blue']),
  chart(history, 'Raft log write and sync', format.latency, ['log_p50', 'p50', 'teal'], ['log_p99', 'p99', 'purple']),
];

/** @type {import('./dom.mjs').Page} */
export const overviewPage = params => {
  const [seconds, periods] = tabs('overview', params, 'seconds', PERIODS);
  return {
    controls: [periods],
    async render(overview) {
      const [history, heat] = await Promise.all([get('history', { seconds }), get('heat', { seconds })]);
      return [
        banner(overview),
        totals(overview, history),
        el('div', 'grid three', ...charts(history)),
        heatMap(heat, 'all', 192),
      ];
    },
  };
};
