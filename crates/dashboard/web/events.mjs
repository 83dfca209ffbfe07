// The cluster's recent events.

/** @import { ClusterEvent } from './api.mjs' */
import { get } from './api.mjs';
import { TONES, badge, card, el, nodeLink, table, withCode } from './dom.mjs';
import * as format from './format.mjs';

/** @type {(events: ClusterEvent[]) => HTMLElement} */
export const eventList = events =>
  card(
    'Latest events',
    'newest first',
    table(events, 'No events yet.', [
      ['Time', event => format.dateTime(event.time_ms)],
      ['Severity', ({ is_resolved, severity }) => (is_resolved ? badge('good', 'resolved') : badge(TONES[severity], severity))],
      ['Event', event => el('span', 'prose', ...withCode(event.message))],
      ['Node', event => (event.node ? nodeLink(event.node) : '–')],
    ]),
  );

/** @type {import('./dom.mjs').Page} */
export const eventsPage = () => ({ render: async () => [eventList(await get('events'))] });
