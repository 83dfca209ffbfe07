'use strict'
// The conformance runner. It reads operations from standard input; see bindings/conformance/src/protocol.rs.

const readline = require('node:readline')
const { RawClient, TxnClient, Check, Mutation, FerriteError } = require('..')

const handles = new Map()
const aborts = new Map()

const bytes = (text) => Buffer.from(text ?? '', 'hex')
const list = (text) => (text ?? '').split(',').filter(Boolean)
const say = (text) => process.stdout.write(`${text.trimEnd()}\n`)
const valueText = (value) => (value === undefined ? '' : `value=${value.toString('hex')}`)
const numberText = (number) => (number === undefined ? '' : `number=${number}`)
const pairsText = (pairs) => `pairs=${pairs.map(([key, value]) => `${key.toString('hex')}:${value.toString('hex')}`).join(',')}`

function batchText({ changes, checkpoint, snapshot }) {
  const text = ({ kind, key, endKey, value, oldValue, commitTs, startTs, expiresAt, expiresAtMs, isExpiry, valueTs }) => {
    const data = [key, endKey, value, oldValue].map((data) => data?.toString('hex') ?? '-')
    return [kind, ...data, commitTs, startTs, expiresAt ?? 0, expiresAtMs ?? 0, Number(isExpiry), valueTs].join(':')
  }
  return `number=${checkpoint} snapshot=${snapshot} changes=${changes.map(text).join(',')}`
}

function entriesText(entries) {
  const text = ({ key, value, commitTs, expiresAt }) =>
    [key.toString('hex'), value.toString('hex'), commitTs, expiresAt ?? 0].join(':')
  return `entries=${entries.filter(Boolean).map(text).join(',')}`
}

function check(text) {
  const [kind, key, value, commitTs] = text.split(':')
  if (kind === 'commit_ts') return Check.commitTs(bytes(key), BigInt(commitTs))
  if (kind === 'at_least') return Check.atLeast(bytes(key), BigInt(String(bytes(value))))
  if (kind === 'at_most') return Check.atMost(bytes(key), BigInt(String(bytes(value))))
  return kind === 'value' ? Check.value(bytes(key), bytes(value)) : Check[kind](bytes(key))
}

function mutation(text) {
  const [kind, key, value, operand, ttl, expiresAt, exact] = text.split(':')
  const unit = exact === '1' ? 'Ms' : ''
  const expiry = { [`ttl${unit}`]: Number(ttl) || undefined, [`expiresAt${unit}`]: Number(expiresAt) || undefined }
  if (kind === 'keep') return Mutation.put(bytes(key), bytes(value), { ...expiry, keepTtl: true })
  if (kind === 'delete') return Mutation.delete(bytes(key), expiry)
  return Mutation[kind](bytes(key), kind === 'put' ? bytes(value) : BigInt(operand), expiry)
}

/** Increments a counter with `run`. */
async function increment(txns, line, signal) {
  const key = bytes(line.key)
  const own = new Error('the function failed')
  let calls = 0
  const work = async (txn) => {
    calls++
    const value = Buffer.from(String(BigInt(String((await txn.getForUpdate(key)) ?? 0)) + 1n))
    if (calls <= Number(line.conflicts ?? 0)) await txns.apply([], [Mutation.add(key, 100)])
    await txn.put(key, value)
    if (line.then === 'fail') throw own
    if (line.then === 'commit') await txn.commit()
    return value
  }
  const result = await txns.run(work, options(line.options, signal)).catch((error) => {
    if (error !== own) throw error
  })
  return `number=${calls} ${valueText(result)}`
}

/** Converts the options of a case to an object. */
function options(text, signal) {
  const found = { signal }
  for (const option of list(text)) {
    const [name, value = 'true'] = option.split('=')
    const camel = name.replace(/-[a-z]/g, (part) => part[1].toUpperCase())
    const time = /^(\d+)(ms|s)$/.exec(value)
    if (time) found[camel] = Number(time[1]) * (time[2] === 's' ? 1000 : 1)
    else if (name === 'after') found.after = BigInt(value)
    else if (value === 'no') found[camel] = 0
    else found[camel] = value === 'true' ? true : value === 'false' ? false : value
  }
  return found
}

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
      return increment(on, line, signal)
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

async function serve(id, operation, line) {
  const abort = new AbortController()
  aborts.set(id, abort)
  const hex = (text) => Buffer.from(text).toString('hex')
  try {
    say(`${id} ok ${await operate(operation, line, abort.signal)}`)
  } catch (error) {
    const token = error.token === undefined ? '' : `token=${error.token}`
    const details = () => `hint=${hex(error.hint)} message=${hex(error.message)} ${token}`
    if (error === abort.signal.reason) say(`${id} error class=cancelled retryable=false`)
    else if (error instanceof FerriteError)
      say(`${id} error class=${error.kind} retryable=${error.retryable} ${details()}`)
    else say(`${id} error class=case retryable=false message=${hex(String(error.stack))}`)
  } finally {
    aborts.delete(id)
  }
}

readline.createInterface({ input: process.stdin }).on('line', (text) => {
  const [id, operation, ...parts] = text.split(' ')
  const line = Object.fromEntries(parts.map((part) => [part.slice(0, part.indexOf('=')), part.slice(part.indexOf('=') + 1)]))
  if (operation === 'cancel') {
    aborts.get(line.call)?.abort()
    say(`${id} ok`)
  } else {
    serve(id, operation, line)
  }
})
