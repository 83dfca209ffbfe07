// Opens the page that the URL names, and keeps it current.

/** @import { Page, View } from './dom.mjs' */
import { locksPage, slowPage } from './activity.mjs';
import { get } from './api.mjs';
import { backupsPage } from './backups.mjs';
import { TONES, badge, byId, href, icon, link } from './dom.mjs';
import { eventsPage } from './events.mjs';
import { feedsPage } from './feeds.mjs';
import * as format from './format.mjs';
import { heatPage } from './heat.mjs';
import { loadKeyspaces } from './keys.mjs';
import { keyspacesPage } from './keyspaces.mjs';
import { nodesPage } from './nodes.mjs';
import { overviewPage } from './overview.mjs';
import { profilePage } from './profile.mjs';
import { regionsPage } from './regions.mjs';

const POLL_MS = 2000;

/** @type {[name: string, title: string, page: Page, icon: string][]} */
const PAGES = [
  ['overview', 'Overview', overviewPage, 'M3 13h4l3-8 4 14 3-6h4'],
  ['nodes', 'Nodes', nodesPage, 'M4 4h16v6H4zM4 14h16v6H4zM8 7h.1M8 17h.1'],
  ['events', 'Events', eventsPage, 'M9 6h11M9 12h11M9 18h11M4 6h.1M4 12h.1M4 18h.1'],
  ['heat', 'Heat map', heatPage, 'M4 4h16v16H4zM4 12h16M12 4v16'],
  ['regions', 'Regions', regionsPage, 'M12 4l9 5-9 5-9-5zM3 15l9 5 9-5'],
  ['keyspaces', 'Keyspaces', keyspacesPage, 'M4 4h7v7H4zM13 4h7v7h-7zM4 13h7v7H4zM13 13h7v7h-7z'],
  ['backups', 'Backups', backupsPage, 'M3 4h18v5H3zM5 9v11h14V9M10 13h4'],
  ['slow', 'Slow requests', slowPage, 'M12 3a9 9 0 1 0 .1 0zM12 7v5l3 3'],
  ['locks', 'Locks', locksPage, 'M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3'],
  ['feeds', 'Feeds', feedsPage, 'M5 11a8 8 0 0 1 8 8M5 5a14 14 0 0 1 14 14M6 18h.1'],
  ['profile', 'Profiles', profilePage, 'M4 5h16M4 10h9M17 10h3M4 15h6M4 20h2'],
];

const content = byId('content');
let current = new AbortController();

/** Replaces the content, and keeps the keyboard focus and the tables' scroll positions. @type {(nodes: Node[]) => void} */
const show = nodes => {
  if (nodes[0] === content.firstChild) return;
  const focused = [...content.querySelectorAll('a')].findIndex(anchor => anchor === document.activeElement);
  const offsets = [...content.querySelectorAll('.scroll')].map(table => table.scrollLeft);
  content.replaceChildren(...nodes);
  content.querySelectorAll('a')[focused]?.focus({ preventScroll: true });
  content.querySelectorAll('.scroll').forEach((table, index) => (table.scrollLeft = offsets[index] ?? 0));
  byId('tooltip').hidden = true;
};

/** @type {() => Promise<import('./api.mjs').Overview>} */
const refreshHeader = async () => {
  const overview = await get('overview').catch(error => {
    byId('verdict').replaceChildren(badge('bad', 'unreachable'));
    throw error;
  });
  const { verdict } = overview.health;
  if (byId('verdict').textContent !== verdict) byId('verdict').replaceChildren(badge(TONES[verdict], verdict));
  const role = overview.role ?? 'primary';
  byId('role').replaceChildren(badge(role === 'fenced' ? 'warn' : 'info', role));
  byId('role').hidden = role === 'primary';
  byId('updated').textContent = `Cluster ${overview.cluster_id} · ${format.clock(overview.time_ms)}`;
  return overview;
};

/** @type {(view: View, closed: AbortSignal) => Promise<void>} */
const follow = async (view, closed) => {
  let shownTime = 0;
  const refresh = async () => {
    const [overview] = await Promise.all([refreshHeader(), loadKeyspaces(shownTime === 0)]);
    const isSelecting = getSelection()?.type === 'Range' && content.contains(getSelection()?.anchorNode ?? null);
    if (closed.aborted || overview.time_ms === shownTime || isSelecting) return;
    const nodes = await view.render(overview);
    // Replacing a link while it is pressed would swallow the click.
    if (closed.aborted || content.querySelector('a:active, canvas:active')) return;
    show(nodes);
    shownTime = overview.time_ms;
  };
  while (!closed.aborted) {
    const error = await refresh().then(() => '', format.message);
    if (!closed.aborted) Object.assign(byId('error'), { textContent: error, hidden: !error });
    // A hidden tab gets no animation frames, so it stops polling.
    await new Promise(resume => setTimeout(() => requestAnimationFrame(resume), POLL_MS));
  }
};

/** @type {() => void} */
const navigate = () => {
  current.abort();
  current = new AbortController();
  const [name, query] = location.hash.slice(1).split('?');
  const selected = Math.max(
    0,
    PAGES.findIndex(([known]) => known === name),
  );
  const [, title, page] = PAGES[selected];
  const view = page(new URLSearchParams(query), current.signal);
  [...byId('pages').children].forEach((anchor, index) => (anchor.ariaCurrent = index === selected ? 'page' : null));
  document.title = `${title} · Ferrite`;
  byId('title').textContent = title;
  byId('controls').replaceChildren(...(view.controls ?? []));
  show([]);
  follow(view, current.signal);
};

byId('pages').append(...PAGES.map(([name, title, , path]) => link(href(name), icon(path), title)));
addEventListener('hashchange', navigate);
navigate();
