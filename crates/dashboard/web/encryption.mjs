// The bytes under each data key.

/** @import { ClusterNode } from './api.mjs' */
import { badge, card, el, muted, nodeLink, table } from './dom.mjs';
import * as format from './format.mjs';

/** No card unless some node has a master key. @type {(nodes: ClusterNode[]) => HTMLElement[]} */
export const encryptionCards = nodes => {
  const rows = nodes.flatMap(({ address, encryption }) =>
    (encryption?.keys ?? []).map((key, index, keys) => ({
      ...key,
      address,
      master: encryption?.master_id,
      isCurrent: index === keys.length - 1,
    })),
  );
  if (!rows.some(row => row.master)) return [];
  const plainBytes = rows.reduce((sum, row) => sum + (row.id ? 0 : row.bytes), 0);
  const keyTable = table(rows, '', [
    ['Address', row => nodeLink(row.address)],
    ['Master key', row => (row.master ? el('code', '', row.master) : muted('none'))],
    ['Data key', row => (row.id ? el('code', '', row.id) : badge('warn', 'plain text'))],
    ['State', row => (row.isCurrent ? badge('info', 'current') : badge('plain', 'old'))],
    ['Created', row => format.dateTime(row.created_ms)],
    ['Size', row => format.bytes(row.bytes), 'number'],
  ]);
  return [card('Encryption at rest', `${format.bytes(plainBytes)} in plain text`, keyTable)];
};
