'use strict'
// The conformance runner of `open`.

const { open, tuple, LATEST } = require('..')
const {
  bytes, list, valueText, numberText, pairsText, batchText, entriesText, check, mutation, increment, options, listen,
} = require('./protocol')

const handles = new Map()

const packed = (key) => (Array.isArray(key) ? tuple.pack(key) : key)
const expiryOf = (date) => ({ expiresAtMs: Number(date ?? 0), expiresAt: Math.ceil((date ?? 0) / 1000) })
const entryText = (key, entry) => entriesText([entry && { ...entry, key, ...expiryOf(entry.expiresAt) }])

/** The protocol's commit timestamp of an initial value is that of the snapshot. */
function protocolChange({ key, endKey = '', value = '', commitTs, expiresAt, ...rest }) {
  const times = { valueTs: commitTs, commitTs: commitTs > rest.startTs ? commitTs : rest.startTs, ...expiryOf(expiresAt) }
  return { ...rest, ...times, key: packed(key), endKey: packed(endKey), value }
}

async function operate(operation, line, signal) {
  const on = handles.get(line.on)
  const keyOf = (text) => (text === undefined ? undefined : line.tuple === 'true' ? tuple.unpack(bytes(text)) : bytes(text))
  const [key, value] = [keyOf(line.key ?? ''), bytes(line.value)]
  const range = line.prefix ? { prefix: keyOf(line.prefix), signal } : { start: bytes(line.start), end: bytes(line.end), signal }
  const given = options(line.options, signal)
  const keep = async (handle) => void handles.set(line.as, await handle)
  const verb = operation.split('.').at(-1)
  switch (verb) {
    case 'connect':
      return keep(open(line.endpoints, given))
    case 'drop':
    case 'close':
      return on.close()
    case 'with_deadline':
      return keep(on.withDeadline(Number(line.deadline_ms)))
    case 'begin':
      return keep(on.begin({ pessimistic: given.pessimistic, signal }))
    case 'snapshot':
      return keep(line.ts === String(LATEST) ? on : on.snapshot(line.ts && BigInt(line.ts)))
    case 'stale_snapshot':
      return keep(on.staleSnapshot(range))
    case 'stale_time':
      return numberText(Number((await on.staleTime({ signal })) ?? 0))
    case 'run':
      return increment(on, line, { pessimistic: given.pessimistic, signal })
    case 'get':
    case 'holder':
      return valueText(await on[verb](key, { signal }))
    case 'get_for_update':
      return valueText(await on.getForUpdate(key, { signal }))
    case 'get_entry':
      return entryText(packed(key), await on.getEntry(key, { signal }))
    case 'expiry':
      return numberText(Number((await on.getEntry(key, { signal })).expiresAt ?? 0))
    case 'batch_get': {
      const keys = list(line.keys)
      const values = await on.getMany(keys.map(keyOf), { signal })
      const pairs = [...new Set(keys)].sort().map((text) => [bytes(text), values[keys.indexOf(text)]])
      return pairsText(pairs.filter((pair) => pair[1] !== undefined))
    }
    case 'scan': {
      const more = { limit: Number(line.limit) || undefined, reverse: line.reverse === 'true', keysOnly: line.keys_only === 'true' }
      const pairs = []
      for await (const pair of on.scan({ ...range, ...more })) pairs.push(pair.map(packed))
      return pairsText(pairs)
    }
    case 'put': {
      const expiresAt = line.expires_at && new Date(line.expires_at * (line.exact ? 1 : 1000))
      return on.put(key, value, { ttl: line.ttl_ms && Number(line.ttl_ms), expiresAt, signal })
    }
    case 'put_keeping_ttl':
      return on.put(key, value, { keepTtl: true, signal })
    case 'batch_put':
      for (const pair of list(line.pairs)) await on.put(...pair.split(':').map(bytes), { signal })
      return undefined
    case 'delete':
      return on.delete(key, { signal })
    case 'delete_range':
      return numberText(await on.deleteRange(range))
    case 'guard':
      return on.guard(handles.get(line.lease), { signal })
    case 'rollback_to':
      return on.rollbackTo(BigInt(line.savepoint), { signal })
    case 'timestamp':
    case 'savepoint':
    case 'commit':
    case 'rollback':
      return numberText(await on[verb]({ signal }))
    case 'apply': {
      const checks = [...list(line.checks).map(check), ...list(line.lease).map((name) => handles.get(name).guard())]
      const applied = await on.apply(checks, list(line.mutations).map(mutation), { signal })
      if (applied.committed) return `number=${applied.commitTs} counters=${applied.counters}`
      const failedKey = bytes(list(line.checks)[applied.failedCheck]?.split(':')[1])
      return `failed=${applied.failedCheck} ${entryText(failedKey, applied.current)}`
    }
    case 'outcome': {
      const { state, commitTs } = await on.outcome(line.token ?? '', { signal })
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
      return numberText(handles.get(line.as).checkpoint)
    case 'next': {
      const batch = await on.next({ signal })
      return batchText({ ...batch, changes: batch.changes.map(protocolChange) })
    }
    default:
      throw new Error(`the runner does not know ${operation}`)
  }
}

listen(async (...args) => (await operate(...args)) ?? '')
