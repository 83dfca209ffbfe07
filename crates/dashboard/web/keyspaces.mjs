// The usage, quotas and grants of each keyspace.

/** @import { Holder, Keyspace } from './api.mjs' */
/** @import { Child, Page, Tone } from './dom.mjs' */
import { get } from './api.mjs';
import { badge, card, el, muted, table, usage } from './dom.mjs';
import * as format from './format.mjs';
import { key } from './keys.mjs';

/** @type {(keyspace: Keyspace) => [tone: Tone, text: string]} */
const status = ({ state, space_bytes, space_quota, throttled }) => {
  if (state === 'tombstone') return ['plain', 'being deleted'];
  if (state !== 'enabled') return ['plain', state];
  if (space_quota !== null && space_bytes >= space_quota) return ['bad', 'full'];
  return throttled > 0 ? ['warn', 'throttled'] : ['good', 'enabled'];
};

/** @type {(holder: Holder) => string} */
const access = holder => (holder.may_write ? 'write' : 'read');

/** @type {(holders: Holder[]) => Child} */
const holderList = holders =>
  holders.length === 0 ? '–' : el('div', '', ...holders.map(holder => el('div', '', holder.name, ' ', muted(access(holder)))));

/** @type {Page} */
export const keyspacesPage = () => ({
  async render() {
    const { are_grants_enforced, count, keyspaces, prefix_grants } = await get('keyspaces');
    const enforcement = are_grants_enforced ? 'Grants are enforced' : 'Grants are not enforced';
    const shown = count > keyspaces.length ? `The largest ${keyspaces.length} of ${format.integer(count)}. ` : '';
    const all = table(keyspaces, 'Keyspaces require API V2.', [
      ['Keyspace', keyspace => el('b', '', keyspace.name)],
      ['ID', keyspace => String(keyspace.id), 'number'],
      ['State', keyspace => badge(...status(keyspace))],
      ['Space of one replica', keyspace => usage(keyspace.space_bytes, keyspace.space_quota, format.bytes)],
      ['Requests/s', keyspace => usage(keyspace.requests, keyspace.rate_quota, format.count)],
      ['Throttled/s', keyspace => (keyspace.rate_quota === null ? '–' : format.count(keyspace.throttled)), 'number'],
      ['Grants', keyspace => holderList(keyspace.grants)],
    ]);
    const prefixes = table(prefix_grants, 'No prefix has been granted.', [
      ['Certificate', grant => grant.name],
      ['Access', access],
      ['Keys', grant => (grant.is_etcd ? 'etcd' : 'data')],
      ['Prefix', grant => key(grant.prefix_key, 'all keys')],
    ]);
    return [
      card('Keyspaces', `${shown}${enforcement}. Requests are counted if there is a quota or a grant`, all),
      card('Grants for prefixes', enforcement, prefixes),
    ];
  },
});
