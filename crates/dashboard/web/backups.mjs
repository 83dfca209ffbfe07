// The page of backups: what can be restored, and the schedules, runs and agents behind it.

/** @import { Backups } from './api.mjs' */
/** @import { Child, Page, Tone } from './dom.mjs' */
import { get } from './api.mjs';
import { badge, card, el, form, href, muted, row, table, tabs, withCode } from './dom.mjs';
import * as format from './format.mjs';
import { keyspaceId, keyspaceName } from './keys.mjs';
import { answer, timelines } from './restorable.mjs';

/** Any other state is a warning. @type {Record<string, Tone>} */
const TONES = { ok: 'good', succeeded: 'good', running: 'info', starting: 'info', stopped: 'plain', failed: 'bad' };
/** @type {Record<string, string>} */
const KINDS = { backup: 'Backup', 'continuous-backup': 'Log backup', helper: 'Helper', prune: 'Prune', standby: 'Standby' };

/** @type {(state: string, ...details: string[]) => Child} */
const status = (state, ...details) =>
  el(
    'div',
    '',
    badge(TONES[state] ?? 'warn', state),
    ...details.filter(Boolean).map(text => el('span', 'prose muted', ...withCode(text))),
  );

/** A configured span, without rounding. @type {(ms: number) => string} */
const span = ms => {
  const units = Object.entries({ d: 86_400_000, h: 3_600_000, min: 60_000 });
  const [unit, size] = units.find(([, size]) => ms % size === 0) ?? ['s', 1000];
  return `${ms / size} ${unit}`;
};

/** @type {(backups: Backups) => Node} */
const schedules = ({ schedules, now_ms }) =>
  card(
    'Schedules',
    el('code', '', 'ferrite ctl backup schedule'),
    table(schedules, 'There is no schedule, so the cluster takes no backups by itself.', [
      ['Schedule', ({ name }) => el('b', '', name)],
      ['State', ({ state, problems }) => status(state, ...problems)],
      ['Keys', ({ keyspace_id }) => (keyspace_id === null ? 'Whole cluster' : keyspaceName(keyspace_id))],
      ['Place', ({ place, is_encrypted }) => row(place, muted(is_encrypted ? 'encrypted' : ''))],
      [
        'Every',
        ({ kind, every_ms }) => (every_ms ? row(span(every_ms), muted(kind === 'backup' ? '' : 'and a log')) : KINDS[kind]),
      ],
      ['Keeps', ({ every_ms, keep_ms }) => (every_ms ? (keep_ms && span(keep_ms)) || 'forever' : '–')],
      ['Last backup', ({ last_backup_ms }) => (last_backup_ms ? format.ago(last_backup_ms, now_ms) : '–')],
      ['Next backup', ({ next_backup_ms }) => format.dateTime(next_backup_ms)],
    ]),
  );

/** @type {(backups: Backups) => Node} */
const runs = ({ runs, now_ms }) =>
  card(
    'Latest runs',
    '',
    table(runs, 'No schedule has run yet.', [
      ['Started', run => format.moment(run.started_ms, now_ms)],
      ['Schedule', run => run.schedule],
      ['Task', run => KINDS[run.task] ?? run.task],
      ['Agent', run => run.agent],
      ['Duration', run => format.age(Math.max(0, Math.round(((run.ended_ms ?? now_ms) - run.started_ms) / 1000))), 'number'],
      ['Result', run => status(run.state, run.error), 'wide'],
    ]),
  );

/** @type {(backups: Backups) => Node} */
const agents = ({ agents }) =>
  card(
    'Agents',
    el('code', '', 'ferrite agent'),
    table(agents, 'No agent is running.', [
      ['Agent', agent => agent.name],
      ['Destinations and sources', agent => el('span', 'prose', agent.places.join(', '))],
      ['Runs', agent => String(agent.runs), 'number'],
    ]),
  );

/** @type {(backups: Backups) => Node} */
const commands = ({ commands }) =>
  card(
    'Backups without a schedule',
    row(...withCode('`ferrite ctl backup list` shows all their times')),
    table(commands, 'None is running or has failed.', [
      ['Kind', job => KINDS[job.kind] ?? job.kind],
      ['Location', job => job.location || '–'],
      ['Latest restorable time', job => format.dateTime(job.latest_ms)],
      ['State', job => status(job.state, job.error), 'wide'],
    ]),
  );

/** @type {(params: URLSearchParams, ms: number | null) => Node} */
const question = (params, ms) => {
  const keyspace = Object.assign(el('input'), {
    value: params.get('keyspace') ?? '',
    ariaLabel: 'Keyspace',
    placeholder: 'Keyspace',
    size: 10,
  });
  const time = Object.assign(el('input'), { type: 'datetime-local', step: '1', ariaLabel: 'Time' });
  if (ms !== null) time.valueAsNumber = ms - (ms % 1000) - new Date(ms).getTimezoneOffset() * 60_000;
  return form('Check', [keyspace, time], () => {
    const asked = { keyspace: keyspace.value.trim(), time: time.value && String(new Date(time.value).getTime()) };
    location.hash = href('backups', { ...Object.fromEntries(params), ...asked });
  });
};

/** @type {Page} */
export const backupsPage = params => {
  const [hours, periods] = tabs('backups', params, 'hours', { 0: 'All', 1: '1 h', 24: '24 h', 168: '7 d' });
  const [name, ms] = [params.get('keyspace'), new Date(Number(params.get('time'))).getTime() || null];
  return {
    controls: [question(params, ms), periods],
    async render() {
      const id = name ? keyspaceId(name) : null;
      const backups = await get('backups', id === null ? {} : { keyspace: String(id) });
      const scope = backups.keyspaces.find(keyspace => keyspace.id === id) ?? null;
      if (name && !scope) throw new Error(`Keyspace ${name} was removed, and no schedule can restore it.`);
      const cards = [answer(backups, scope, ms), timelines(backups, params, Number(hours) * 3_600_000)];
      return [...cards, ...[schedules, runs, agents, commands].map(part => part(backups))];
    },
  };
};
