// The change feeds that the stores serve.

/** @import { Feed } from './api.mjs' */
import { omissions } from './activity.mjs';
import { get } from './api.mjs';
import { badge, card, clipped, el, nodeLink, table } from './dom.mjs';
import * as format from './format.mjs';

/** A store resolves at least once a second, so a longer lag means that something holds the feed back. */
const LAGGING_MS = 10_000;

/** @type {(feed: Feed) => Node} */
const state = feed => {
  if (feed.scanning > 0) return badge('info', 'catching up');
  return feed.lag_ms >= LAGGING_MS ? badge('warn', 'lagging') : badge('good', 'live');
};

/** @type {(ms: number) => string} */
const lag = ms => (ms < 60_000 ? `${(ms / 1000).toFixed(1)} s` : format.age(Math.floor(ms / 1000)));

/** @type {import('./dom.mjs').Page} */
export const feedsPage = () => ({
  async render() {
    const { feeds = [], errors } = await get('activity');
    const list = table(feeds, 'No client is watching for changes.', [
      ['Name', ([, feed]) => clipped(feed.name, 'unnamed')],
      ['State', ([, feed]) => state(feed)],
      ['Lag', ([, feed]) => el('b', '', lag(feed.lag_ms)), 'number'],
      ['Data', ([, feed]) => (feed.is_raw ? 'raw' : 'transactional')],
      ['Registrations', ([, feed]) => format.integer(feed.registrations), 'number'],
      ['Unsent', ([, feed]) => format.bytes(feed.queued_bytes), 'number'],
      ['Client', ([, feed]) => feed.client],
      ['Node', ([node]) => nodeLink(node)],
    ]);
    return [...omissions(errors), card('Change feeds', 'One row per feed and store, with the most lag first', list)];
  },
});
