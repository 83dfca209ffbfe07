// Slow requests, lock waits and deadlocks.

/** @import { LockWait, SlowRequest } from './api.mjs' */
/** @import { Page } from './dom.mjs' */
import { get } from './api.mjs';
import { badge, card, el, meter, regionLink, row, swatch, table } from './dom.mjs';
import * as format from './format.mjs';
import { key } from './keys.mjs';

/** @type {Record<string, string>} */
const STAGE_COLORS = {
  queue: 'warn',
  tso: 'good',
  latch: 'purple',
  lock_wait: 'bad',
  snapshot: 'teal',
  read_pool: 'blue',
  replicate: 'orange',
};

/** Omits the stages below one percent. @type {(request: SlowRequest) => Node} */
const breakdown = ({ stages, write_stages, seconds }) => {
  const parts = stages
    .filter(([, time]) => time >= seconds / 100)
    .map(([name, time]) => ({ name, time, color: STAGE_COLORS[name] ?? 'muted' }));
  const bar = meter(...parts.map(({ color, time }) => /** @type {[string, number]} */ ([color, time / seconds])));
  const legend = parts.map(({ name, time, color }) => swatch(color, `${name} ${format.latency(time)}`));
  const write = write_stages.map(([name, time]) => el('span', 'muted', `${name} ${format.latency(time)}`));
  return el('span', 'row legend', bar, ...legend, ...write);
};

/** @type {(errors: string[]) => Node[]} */
export const omissions = errors => errors.map(error => row(badge('warn', 'incomplete'), error));

/** @type {(wait: LockWait) => Node} */
const edge = wait =>
  el('div', '', el('code', '', wait.waiter), ' waited for ', el('code', '', wait.holder), ' on ', key(wait.key));

/** @type {Page} */
export const slowPage = () => ({
  async render() {
    const { slow_requests, errors } = await get('activity');
    const requests = table(slow_requests, 'No request has exceeded log.slow-threshold.', [
      ['Time', ([, request]) => format.dateTime(request.time_ms)],
      ['Node', ([node]) => node],
      ['Request', ([, request]) => el('code', '', request.rpc)],
      ['Region', ([, request]) => regionLink(request.region)],
      ['Key', ([, request]) => key(request.key, '–')],
      ['Duration', ([, request]) => el('b', '', format.latency(request.seconds)), 'number'],
      ['Stages', ([, request]) => breakdown(request)],
    ]);
    return [...omissions(errors), card('Latest slow requests', 'Keys appear if log.redact-keys is false', requests)];
  },
});

/** @type {Page} */
export const locksPage = () => ({
  async render() {
    const { lock_waits, deadlocks, errors } = await get('activity');
    const waits = table(lock_waits, 'No transaction is waiting for a lock.', [
      ['Key', ([, wait]) => key(wait.key)],
      ['Waiter', ([, wait]) => el('code', '', wait.waiter)],
      ['Holder', ([, wait]) => el('code', '', wait.holder)],
      ['Node', ([node]) => node],
    ]);
    const cycles = table(deadlocks, 'No deadlock has been detected.', [
      ['Time', deadlock => format.dateTime(deadlock.time_ms)],
      ['Aborted', deadlock => el('code', '', deadlock.cycle.at(-1)?.waiter ?? '')],
      ['Cycle', deadlock => el('div', '', ...deadlock.cycle.map(edge))],
    ]);
    return [
      ...omissions(errors),
      card('Lock waits', 'Transactions are named by their start timestamp', waits),
      card('Recent deadlocks', '', cycles),
    ];
  },
});
