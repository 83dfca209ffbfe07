'use strict'
// The conformance runner.

const { open, tuple, RawClient } = require('..')
const {
  bytes, list, valueText, numberText, pairsText, batchText, entriesText, check, mutation, increment, options, listen,
  checkpointText, failedText, expiryOf,
} = require('./protocol')

const handles = new Map()

const packed = (key) => (Array.isArray(key) ? tuple.pack(key) : key)

/** Returns the pairs of the keys that have a result, in key order. */
function existing(keys, results) {
  const pairs = new Map(keys.map((key, at) => [key.toString('hex'), [key, results[at]]]))
  return [...pairs.values()].filter(([, result]) => result !== undefined).sort(([a], [b]) => Buffer.compare(a, b))
}

async function scanned(scan, stop) {
  const pairs = []
  for await (const [key, value] of scan) {
    if (pairs.push([packed(key), value]) === Number(stop)) break
  }
  return pairs
}

async function operate(operation, line, signal) {
  const on = handles.get(line.on)
  const keyOf = (text) => (line.tuple === 'true' ? tuple.unpack(bytes(text)) : bytes(text))
  const [key, value, keys] = [keyOf(line.key ?? ''), bytes(line.value), list(line.keys).map(bytes)]
  const pairs = list(line.pairs).map((pair) => pair.split(':').map(bytes))
  const range = line.prefix ? { prefix: keyOf(line.prefix), signal } : { start: bytes(line.start), end: bytes(line.end), signal }
  const scan = { ...range, limit: line.limit && Number(line.limit), reverse: line.reverse === 'true', keysOnly: line.keys_only === 'true' }
  const expiry = { ...expiryOf(line.ttl_ms, line.expires_at), signal }
  const given = options(line.options, signal)
  const keep = async (handle) => void handles.set(line.as, await handle)
  switch (operation) {
    case 'raw.connect':
      return keep(RawClient.connect(line.endpoints, given))
    case 'raw.with_replica_reads':
      return keep(on.withReplicaReads())
    case 'raw.batch_get':
      return pairsText(await on.batchGet(keys, given))
    case 'raw.batch_put':
      return on.batchPut(pairs, expiry)
    case 'raw.batch_delete':
      return on.batchDelete(keys, given)
    case 'raw.delete_range':
      return on.deleteRange(range.start, range.end, given)
    case 'raw.checksum':
      return numberText((await on.checksum(range.start, range.end, given)).pairs)
    case 'raw.compare_and_swap': {
      const swap = await on.compareAndSwap(key, ...[line.expected, line.new].map((text) => (text === undefined ? text : bytes(text))), given)
      return `swapped=${swap.done} ${valueText(swap.previous)}`
    }
    case 'raw.ttl': {
      const left = await on.ttl(key, given)
      return `ttl=${left === undefined ? 'missing' : left === Infinity ? 'forever' : left}`
    }
  }
  const verb = operation.split('.').at(-1)
  const method = verb.replace(/_[a-z]/g, (part) => part[1].toUpperCase())
  switch (verb) {
    case 'connect':
      return keep(open(line.endpoints, given))
    case 'drop':
    case 'close':
      return on.close()
    case 'with_deadline':
      return keep(on.withDeadline(Number(line.deadline_ms)))
    case 'metrics':
      return valueText(Buffer.from(await on.metrics()))
    case 'begin':
      return keep(on.begin(given))
    case 'snapshot':
      return keep(on.snapshot(line.ts && BigInt(line.ts), { readFrom: line.read_from }))
    case 'stale_snapshot':
      return keep(on.staleSnapshot(range))
    case 'stale_time':
      return numberText(Number((await on.staleTime(given)) ?? 0))
    case 'run':
      return increment(on, line, given)
    case 'get':
    case 'get_for_update':
    case 'holder':
      return valueText(await on[method](key, given))
    case 'get_entry':
      return entriesText([['', await on.getEntry(key, given)]])
    case 'expiry':
      return numberText(Number((await on.getEntry(key, given)).expiresAt ?? 0))
    case 'batch_get':
    case 'batch_get_for_update':
      return pairsText(existing(keys, await on[method.replace('batchGet', 'getMany')](keys, given)))
    case 'batch_get_entries':
      return entriesText(existing(keys, await on.getEntries(keys, given)))
    case 'scan':
      return pairsText(await scanned(on.scan(scan), line.stop))
    case 'scan_entries':
      return entriesText(await scanned(on.scanEntries(scan)))
    case 'put':
      return on.put(key, value, expiry)
    case 'put_keeping_ttl':
      return on.put(key, value, { keepTtl: true, signal })
    case 'batch_put':
      return on.putMany(pairs, given)
    case 'insert':
      return on.insert(key, value, given)
    case 'delete':
      return on.delete(key, given)
    case 'delete_range':
      return numberText(await on.deleteRange(range))
    case 'lock_keys':
      return on.lockKeys(keys, given)
    case 'guard':
      return on.guard(handles.get(line.lease), given)
    case 'rollback_to':
      return on.rollbackTo(BigInt(line.savepoint), given)
    case 'timestamp':
    case 'start_ts':
    case 'savepoint':
    case 'commit':
    case 'rollback':
      return numberText(await on[method](given))
    case 'apply':
    case 'try_apply': {
      const checks = [...list(line.checks).map(check), ...list(line.lease).map((name) => handles.get(name).guard())]
      const applied = await on[method](checks, list(line.mutations).map(mutation), given)
      return applied.committed ? `number=${applied.commitTs} counters=${applied.counters}` : failedText(applied)
    }
    case 'outcome': {
      const { state, commitTs } = await on.outcome(line.token ?? '', given)
      return `outcome=${state} ${numberText(commitTs)}`
    }
    case 'lock':
      await keep(on.lock(key, { value, ...given }))
      return numberText(handles.get(line.as).token)
    case 'is_held':
      return numberText(Number(on.isHeld))
    case 'lost':
    case 'release':
      return numberText(Number(await on[verb]()))
    case 'watch':
      await keep(on.watch({ ...(line.match === 'range' ? range : { [line.match]: keyOf(line.start) }), ...given }))
      return checkpointText(handles.get(line.as))
    case 'next':
      return batchText(await on.next(given))
    default:
      throw new Error(`the runner does not know ${operation}`)
  }
}

listen(async (...args) => (await operate(...args)) ?? '')
