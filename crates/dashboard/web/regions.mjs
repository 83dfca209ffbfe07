// Regions page by page, one region's Raft state, and the operators in progress.

/** @import { Operator, Overview, Region, RegionPage, Replica } from './api.mjs' */
import { get } from './api.mjs';
import { badge, card, el, form, href, link, muted, regionLink, row, select, stats, table } from './dom.mjs';
import * as format from './format.mjs';
import { key, toHex } from './keys.mjs';

const STATE_TONES = /** @type {const} */ ({ up: 'good', lagging: 'warn', down: 'bad' });
const MIB = 1 << 20;

/** A leader reports whole MiB, and zero until it has measured the region. @type {(region: Region) => string} */
const size = ({ bytes }) => {
  if (bytes === 0) return 'unknown';
  return bytes <= MIB ? 'up to 1 MiB' : format.bytes(bytes);
};

/** @type {(region: Region) => string} */
const keyCount = ({ bytes, key_count }) => (bytes === 0 ? 'unknown' : format.count(key_count));

/** @type {(params: URLSearchParams) => Node} */
const search = params => {
  const kind = select('Search by', { raw: 'Raw key', txn: 'Transactional key', id: 'Region ID' }, params.get('by'));
  const input = Object.assign(el('input'), { value: params.get('text') ?? '', ariaLabel: 'Key or ID', placeholder: 'Key or ID' });
  const keyspace = Object.assign(el('input'), {
    value: params.get('keyspace') ?? '',
    ariaLabel: 'Keyspace',
    placeholder: 'Keyspace (V2)',
    size: 12,
  });
  return form('Find', [kind, keyspace, input], () => {
    const [by, text] = [kind.value, input.value];
    location.hash = href('regions', by === 'id' ? { by, text, id: text.trim() } : { by, text, keyspace: keyspace.value.trim() });
  });
};

/** The API's parameters. API V2 encodes raw keys too. @type {(params: URLSearchParams) => Record<string, string>} */
const query = params => {
  const [keyspace, isRaw] = [params.get('keyspace'), params.get('by') === 'raw'];
  if (keyspace === null) return Object.fromEntries(params);
  return { hex: toHex(params.get('text') ?? '', keyspace, isRaw), encode: String(!isRaw || keyspace !== '') };
};

/** @type {(replica: Replica) => Node} */
const replicaBadge = ({ store, role, state }) => {
  if (state !== 'up') return badge(STATE_TONES[state], `${store} ${state}`);
  return badge(role === 'leader' ? 'info' : 'plain', role === 'follower' ? String(store) : `${store} ${role}`);
};

/** @type {(page: RegionPage, total: number) => Node} */
const list = ({ regions, next }, total) => {
  const paging = row(`${regions.length} of ${format.integer(total)}`, link(href('regions'), 'First page'));
  if (next) paging.append(link(href('regions', { from: String(next) }), 'Next page'));
  const rows = table(regions, 'No leader reports a region here.', [
    ['Region', region => regionLink(region.id)],
    ['Start key', region => key(region.start_key, 'unbounded')],
    ['End key', region => key(region.end_key, 'unbounded')],
    ['Stores', region => row(...region.replicas.map(replicaBadge))],
    ['Size', size, 'number'],
    ['Keys', keyCount, 'number'],
  ]);
  const note = muted('Sizes and keys are estimates that include old versions. They can be about two minutes old.');
  return card('Regions in key order', paging, el('div', '', rows, el('p', 'footnote', note)));
};

/** A store that responds knows its role better than PD does. @type {(replica: Replica) => string} */
const currentRole = ({ raft, role }) => {
  if (!raft || role === 'learner') return role;
  return raft.is_leader ? 'leader' : 'follower';
};

/** @type {(region: Region, overview: Overview) => Node[]} */
const detail = (region, { stores }) => [
  stats(
    ['Region', String(region.id), `version ${region.version}, membership version ${region.conf_version}`],
    ['Start key', key(region.start_key, 'unbounded'), 'inclusive'],
    ['End key', key(region.end_key, 'unbounded'), 'exclusive'],
    ['Size', size(region), `keys at the last report: ${keyCount(region)}`],
  ),
  card(
    'Replicas',
    'Raft state as each store reports it',
    table(region.replicas, '', [
      [
        'Store',
        replica => row(el('b', '', String(replica.store)), stores.find(store => store.id === replica.store)?.address ?? ''),
      ],
      ['Peer', replica => String(replica.id)],
      ['Role', currentRole],
      ['State', replica => row(badge(STATE_TONES[replica.state], replica.state), muted(replica.error ?? ''))],
      ['Term', replica => format.integer(replica.raft?.term), 'number'],
      ['First index', replica => format.integer(replica.raft?.first_index), 'number'],
      ['Last index', replica => format.integer(replica.raft?.last_index), 'number'],
      ['Committed', replica => format.integer(replica.raft?.committed), 'number'],
      ['Applied', replica => format.integer(replica.raft?.applied), 'number'],
    ]),
  ),
];

/** @type {(shown: Operator[], total: number) => Node} */
const operators = (shown, total) =>
  card(
    'Operators in progress',
    `${format.integer(total)} in the cluster`,
    table(shown, 'No operators are running.', [
      ['Region', operator => regionLink(operator.region)],
      ['Step', ({ step, store }) => (store ? `${step}, store ${store}` : step)],
      ['Reason', operator => operator.reason],
      ['Age', operator => format.age(operator.age_seconds), 'number'],
    ]),
  );

/** @type {(overview: Overview) => Node} */
const problems = ({ faults, regions_down, regions_lacking }) =>
  card(
    'Replication problems',
    `${faults.length} of ${format.integer(regions_down + regions_lacking)}`,
    table(faults, 'Every region has all its replicas.', [
      ['Region', fault => regionLink(fault.region)],
      ['Problem', fault => row(fault.message, fault.start_key === null ? '' : key(fault.start_key, 'the first key'))],
    ]),
  );

/** @type {import('./dom.mjs').Page} */
export const regionsPage = params => ({
  controls: [search(params)],
  async render(overview) {
    const page = await get('regions', query(params));
    if (!params.has('id')) {
      return [
        list(page, overview.regions),
        el('div', 'grid two', problems(overview), operators(overview.operators, overview.operator_count)),
      ];
    }
    const [region] = page.regions;
    return [
      ...detail(region, overview),
      operators(
        overview.operators.filter(operator => operator.region === region.id),
        overview.operator_count,
      ),
    ];
  },
});
