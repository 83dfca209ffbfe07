// The times to which each keyspace can be restored, and the command that does so.

/** @import { Backups, RestoreWindow, Tenant } from './api.mjs' */
/** @import { Child } from './dom.mjs' */
import { badge, card, el, href, link, muted, position, row, styled, swatch, table, tooltip, usage } from './dom.mjs';
import * as format from './format.mjs';

/** @typedef {Tenant | null} Scope A keyspace, or the whole cluster. */

const SPAN_MS_MIN = 10_000;

/** The oldest first. @type {(backups: Backups, scope: Scope) => RestoreWindow[]} */
const windowsOf = ({ windows }, scope) =>
  windows
    .filter(window => (scope ? window.keyspace_ids.includes(scope.id) : window.is_whole_cluster))
    .sort((a, b) => a.from_ms - b.from_ms);

/**
 * The latest restorable time up to `ms`.
 * @type {(windows: RestoreWindow[], ms: number) => {window: RestoreWindow, ms: number} | undefined}
 */
const latest = (windows, ms) =>
  windows
    .filter(window => window.from_ms <= ms)
    .map(window => ({ window, ms: Math.min(ms, window.to_ms) }))
    .sort((a, b) => b.ms - a.ms)[0];

/** @type {(windows: RestoreWindow[], ms: number) => string} */
const verdict = (windows, ms) => {
  const [before, after] = [latest(windows, ms), windows.find(window => window.from_ms > ms)];
  if (before?.ms === ms) return `${format.dateTime(ms)} can be restored.`;
  // A running log may have passed that time since it was listed.
  if (before && !after) return `${format.dateTime(ms)} is after the latest known time, which is ${format.dateTime(before.ms)}.`;
  const earlier = before ? ` The last time before it is ${format.dateTime(before.ms)}.` : '';
  const later = after ? ` The first time after it is ${format.dateTime(after.from_ms)}.` : '';
  return `${format.dateTime(ms)} cannot be restored.${earlier}${later}`;
};

/** @type {(windows: RestoreWindow[], startMs: number, endMs: number, select: (ms: number) => string) => HTMLElement} */
const timeline = (windows, startMs, endMs, select) => {
  const percent = (/** @type {number} */ ms) => 100 * Math.max(0, Math.min(1, (ms - startMs) / (endMs - startMs)));
  const timeAt = (/** @type {number} */ share) => Math.round(startMs + share * (endMs - startMs));
  const marks = windows
    .filter(window => window.to_ms >= startMs)
    .map(({ is_log, is_incremental, from_ms, to_ms }) =>
      styled(el('i', is_log ? 'log' : `backup ${is_incremental ? 'incremental' : 'full'}`), {
        left: `${percent(from_ms)}%`,
        width: `${percent(to_ms) - percent(from_ms)}%`,
      }),
    );
  const element = Object.assign(el('div', 'timeline', ...marks), { role: 'img', ariaLabel: 'Timeline' });
  tooltip(element, x => [verdict(windows, timeAt(x))]);
  element.onpointerup = event => (location.hash = select(timeAt(position(element, event)[0])));
  return element;
};

/**
 * One row for each scope. `spanMs` is zero for all times.
 * @type {(backups: Backups, params: URLSearchParams, spanMs: number) => Node}
 */
export const timelines = (backups, params, spanMs) => {
  const { now_ms, keyspaces, keyspace_count } = backups;
  const oldestMs = backups.windows.reduce((oldest, window) => Math.min(oldest, window.from_ms), now_ms - SPAN_MS_MIN);
  const startMs = now_ms - (spanMs || 1.03 * (now_ms - oldestMs));
  const axis = el(
    'div',
    'x-axis',
    ...[format.moment(startMs, now_ms), format.moment((startMs + now_ms) / 2, now_ms), 'now'].map(text => el('span', '', text)),
  );
  /** @type {(scope: Scope, ms?: number) => string} */
  const select = (scope, ms) =>
    href('backups', { ...Object.fromEntries(params), keyspace: scope?.name ?? '', time: String(ms ?? '') });
  /** @type {(windows: RestoreWindow[]) => Child} */
  const age = windows => {
    const last = latest(windows, Infinity);
    return last ? format.ago(last.ms, now_ms) : badge('warn', 'none');
  };
  const rows = [null, ...keyspaces].map(scope => ({ scope, windows: windowsOf(backups, scope) }));
  const legend = row(
    swatch('teal', 'Any time, from the log'),
    swatch('text', 'Full backup'),
    swatch('orange', 'Incremental backup'),
    swatch('line', 'Not restorable'),
  );
  legend.classList.add('legend');
  if (keyspace_count > keyspaces.length) legend.append(`The largest ${keyspaces.length} of ${format.integer(keyspace_count)}`);
  const body = table(rows, '', [
    [
      'Keyspace',
      ({ scope }) => row(link(select(scope), scope?.name ?? 'Whole cluster'), scope?.is_removed ? badge('plain', 'removed') : ''),
    ],
    ['Space of one replica', ({ scope }) => (scope ? usage(scope.space_bytes, scope.space_quota, format.bytes) : '–')],
    [axis, ({ scope, windows }) => timeline(windows, startMs, now_ms, ms => select(scope, ms)), 'wide'],
    ['Earliest', ({ windows }) => format.dateTime(windows[0]?.from_ms)],
    ['Latest', ({ windows }) => age(windows)],
  ]);
  return card('Restorable times', legend, body);
};

/** @type {(word: string) => string} */
const quoted = word => (/^[\w:/.-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/**
 * Says whether a time can be restored, and how. The default is the latest one.
 * @type {(backups: Backups, scope: Scope, ms: number | null) => Node}
 */
export const answer = (backups, scope, ms) => {
  const [title, windows] = [`Restore ${scope?.name ?? 'the whole cluster'}`, windowsOf(backups, scope)];
  if (windows.length === 0) return card(title, '', el('p', 'empty', 'No schedule can restore these keys.'));
  const chosen = latest(windows, ms ?? Infinity) ?? { window: windows[0], ms: windows[0].from_ms };
  const schedule = backups.schedules.find(({ name }) => name === chosen.window.schedule);
  const words = ['ferrite', 'ctl', 'restore', '--from', chosen.window.location];
  if (chosen.window.is_log) words.push('--to-time', new Date(chosen.ms).toISOString());
  if (scope) words.push('--keyspace', scope.name);
  if (scope?.is_removed) words.push('--into-keyspace', 'NEW_KEYSPACE');
  if (schedule?.is_encrypted) words.push('--encryption-key-file', 'KEY_FILE');
  const text = ms === null ? `The latest time is ${format.dateTime(chosen.ms)}.` : verdict(windows, ms);
  const spans = windows
    .filter(window => window.is_log)
    .map(({ from_ms, to_ms }) => `${format.dateTime(from_ms)} to ${format.dateTime(to_ms)}`);
  const increments = windows.filter(window => window.is_incremental).length;
  const verified = `${windows.length - spans.length}${increments ? ` (${increments} incremental)` : ''}`;
  const body = el(
    'div',
    'answer',
    el('p', '', el('b', '', text), ' ', muted('Click a timeline to choose another time.')),
    el('p', 'command', el('code', '', [...words, '--dry-run'].map(quoted).join(' '))),
    el('p', 'muted', `Verified backups: ${verified}. Log: ${spans.join('; ') || 'none'}.`),
  );
  return card(title, `Schedule ${chosen.window.schedule}, as listed at ${format.dateTime(schedule?.listed_ms)}`, body);
};
