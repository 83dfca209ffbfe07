'use strict'
// The conformance runner of `RawClient` and `TxnClient`.

const { RawClient, TxnClient } = require('..')
const {
  bytes, list, valueText, numberText, pairsText, batchText, entriesText, check, mutation, increment, options, listen,
} = require('./protocol')

const handles = new Map()

async function operate(operation, line, signal) {
  const given = { signal }
  if (operation === 'raw.connect' || operation === 'txns.connect') {
    const kind = operation === 'raw.connect' ? RawClient : TxnClient
    handles.set(line.as, await kind.connect(line.endpoints, options(line.options, signal)))
    return ''
  }
  const on = handles.get(line.on)
  if (operation === 'drop' || operation.endsWith('.close')) {
    handles.delete(line.on)
    on.close()
    return ''
  }
  const [object, verb] = operation.split('.')
  const keys = list(line.keys).map(bytes)
  const pairs = list(line.pairs).map((pair) => pair.split(':').map(bytes))
  if (line.ttl_ms !== undefined) given[line.exact ? 'ttlMs' : 'ttl'] = Number(line.ttl_ms)
  if (line.expires_at !== undefined) given[line.exact ? 'expiresAtMs' : 'expiresAt'] = Number(line.expires_at)
  switch (verb) {
    case 'get':
      return valueText(await on.get(bytes(line.key), given))
    case 'get_for_update':
      return valueText(await on.getForUpdate(bytes(line.key), given))
    case 'batch_get':
      return pairsText(await on.batchGet(keys, given))
    case 'batch_get_for_update':
      return pairsText(await on.batchGetForUpdate(keys, given))
    case 'get_entry':
      return entriesText([await on.getEntry(bytes(line.key), given)])
    case 'batch_get_entries':
      return entriesText(await on.batchGetEntries(keys, given))
    case 'put':
      await on.put(bytes(line.key), bytes(line.value), given)
      return ''
    case 'insert':
      await on.insert(bytes(line.key), bytes(line.value), given)
      return ''
    case 'delete':
      await on.delete(bytes(line.key), given)
      return ''
    case 'batch_put':
      await on.batchPut(pairs, given)
      return ''
    case 'batch_delete':
      await on.batchDelete(keys, given)
      return ''
    case 'lock_keys':
      await on.lockKeys(keys, given)
      return ''
    case 'delete_range':
      return numberText(await on.deleteRange(bytes(line.start), bytes(line.end), given))
    case 'checksum':
      return numberText((await on.checksum(bytes(line.start), bytes(line.end), given)).pairs)
    case 'compare_and_swap': {
      const [expected, value] = [line.expected, line.new].map((text) => (text === undefined ? undefined : bytes(text)))
      const swap = await on.compareAndSwap(bytes(line.key), expected, value, given)
      return `swapped=${swap.done} ${valueText(swap.previous)}`
    }
    case 'ttl': {
      const left = await on.ttl(bytes(line.key), given)
      return `ttl=${left === undefined ? 'missing' : left === Infinity ? 'forever' : left}`
    }
    case 'scan':
    case 'scan_entries': {
      const range = line.prefix === undefined ? { start: bytes(line.start), end: bytes(line.end) } : { prefix: bytes(line.prefix) }
      const scan = on[verb === 'scan' ? 'scan' : 'scanEntries']({
        ...range, limit: Number(line.limit ?? 0), reverse: line.reverse === 'true',
        keysOnly: line.keys_only === 'true', signal,
      })
      const found = []
      for await (const pair of scan) {
        found.push(pair)
        if (found.length === Number(line.stop ?? 0)) break
      }
      return verb === 'scan' ? pairsText(found) : entriesText(found)
    }
    case 'watch': {
      const range = line.match === 'range' ? { start: bytes(line.start), end: bytes(line.end) } : { [line.match]: bytes(line.start) }
      const watch = await on.watch({ ...range, ...options(line.options, signal) })
      handles.set(line.as, watch)
      return numberText(watch.checkpoint)
    }
    case 'next':
      return batchText(await on.next(given))
    case 'begin':
      handles.set(line.as, await on.begin(options(line.options, signal)))
      return ''
    case 'put_keeping_ttl':
      await on.put(bytes(line.key), bytes(line.value), { keepTtl: true, signal })
      return ''
    case 'expiry':
      return numberText((await on.getEntry(bytes(line.key), given)).expiresAtMs ?? 0)
    case 'lock':
      handles.set(line.as, await on.lock(bytes(line.key), { value: bytes(line.value), ...options(line.options, signal) }))
      return numberText(handles.get(line.as).token)
    case 'holder':
      return valueText(await on.holder(bytes(line.key), given))
    case 'is_held':
      return numberText(Number(on.isHeld))
    case 'lost':
    case 'release':
      return numberText(Number(await on[verb]()))
    case 'guard':
      await on.guard(handles.get(line.lease), given)
      return ''
    case 'run':
      return increment(on, line, options(line.options, signal))
    case 'apply': {
      const checks = [...list(line.checks).map(check), ...list(line.lease).map((name) => handles.get(name).guard())]
      const applied = await on.apply(checks, list(line.mutations).map(mutation), given)
      if (applied.committed) return `number=${applied.commitTs} counters=${applied.counters}`
      return `failed=${applied.failedCheck} ${entriesText([applied.current])}`
    }
    case 'outcome': {
      const { state, commitTs } = await on.outcome(line.token ?? '', given)
      return `outcome=${state} ${numberText(commitTs)}`
    }
    case 'timestamp':
      return numberText(await on.timestamp(given))
    case 'snapshot':
      handles.set(line.as, await on.snapshot(line.ts && BigInt(line.ts), { readFrom: line.read_from }))
      return ''
    case 'gc':
      return numberText(await on.gc(BigInt(line.ts), given))
    case 'resolve_locks':
      return numberText(await on.resolveLocks(bytes(line.start), bytes(line.end), BigInt(line.ts), given))
    case 'with_deadline':
      handles.set(line.as, await on.withDeadline(Number(line.deadline_ms)))
      return ''
    case 'with_replica_reads':
      handles.set(line.as, await on.withReplicaReads())
      return ''
    case 'metrics':
      return valueText(Buffer.from(await on.metrics()))
    case 'start_ts':
      return numberText(await on.startTs(given))
    case 'savepoint':
      return numberText(await on.savepoint(given))
    case 'rollback_to':
      await on.rollbackTo(BigInt(line.savepoint), given)
      return ''
    case 'commit':
      return numberText(await on.commit(given))
    case 'rollback':
      await on.rollback(given)
      return ''
    default:
      throw new Error(`the runner does not know ${object}.${verb}`)
  }
}

listen(operate)
