'use strict'

const { op, Arguments } = require('./lib/wire')
const { start, quick, Held } = require('./lib/calls')
const { FerriteError } = require('./lib/errors')

/** For `snapshot`: reads the latest version of each key, which is not consistent across keys. */
const LATEST = 2n ** 64n - 1n

const none = new Arguments()
const key = (value) => new Arguments().bytes(value)
/** Returns the TTL in milliseconds, or 0 if the value does not expire. */
function life(options) {
  const ttl = options?.ttl ?? undefined
  return ttl === undefined ? 0 : ttl < 1 ? 1 : ttl
}
const keysOf = (values) => new Arguments().keys(values)

/** Encodes options as text. The library validates their names and values. */
function text(options = {}) {
  const dashed = (name) => name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)
  const value = (name, given) => (typeof given === 'number' && /[dD]eadline|lockWait|progressInterval/.test(name) ? `${given}ms` : given)
  return Object.entries(options)
    .filter(([name, given]) => given !== undefined && name !== 'signal')
    .map(([name, given]) => `${dashed(name)}=${value(name, given)}`)
    .join(',')
}

function connect(operation, endpoints, options) {
  const list = typeof endpoints === 'string' ? endpoints : Array.from(endpoints).join(',')
  return start(0, operation, new Arguments().bytes(list).bytes(text(options)), options?.signal)
}

/** Returns a client's metrics in the Prometheus text format. */
const metrics = async (client) => (await quick(client.handle, op.metrics, none)).toString()

/** Yields the pairs of a range, and reads them page by page. */
async function* pages(source, options) {
  const { start: from, end, limit = 0, reverse = false, keysOnly = false, signal } = options ?? {}
  const args = new Arguments().range(from, end).u64(limit).byte(reverse ? 1 : 0).byte(keysOnly ? 1 : 0)
  const scan = new Held(Number(await quick(source.handle, op.scan, args, signal)))
  try {
    for (;;) {
      const page = await start(scan.handle, op.next, new Arguments().u32(0), signal)
      if (page.length === 0) return
      yield* page
    }
  } finally {
    scan.close()
  }
}

/** The changes of a range, batch by batch. */
class Watch extends Held {
  #received = 0
  #signal

  constructor({ handle, checkpoint }, signal) {
    super(handle)
    this.checkpoint = checkpoint
    this.#signal = signal
  }

  static async open(client, options) {
    const { start: from, end, prefix, key: only, ...rest } = options ?? {}
    if ([from ?? end, prefix, only].filter((given) => given !== undefined).length > 1) {
      throw new TypeError('expected only one of a range, a prefix and a key')
    }
    const match = only !== undefined ? 'key' : prefix !== undefined ? 'prefix' : 'range'
    const args = new Arguments().range(only ?? prefix ?? from, end).bytes(text({ ...rest, match }))
    return new Watch(await start(client.handle, op.watch, args, rest.signal), rest.signal)
  }

  async next(options) {
    const batch = await start(this.handle, op.nextBatch, new Arguments().u64(this.#received), options?.signal ?? this.#signal)
    this.#received++
    this.checkpoint = batch.checkpoint
    return batch
  }

  async *[Symbol.asyncIterator]() {
    try {
      for (;;) yield await this.next()
    } catch (error) {
      if (error?.kind !== 'closed') throw error
    } finally {
      this.close()
    }
  }
}

/** Read operations shared by clients, snapshots and transactions. */
class Reader extends Held {
  get(k, options) {
    return start(this.handle, op.get, key(k), options?.signal)
  }

  batchGet(keys, options) {
    return start(this.handle, op.batchGet, keysOf(keys), options?.signal)
  }

  scan(options) {
    return pages(this, options)
  }
}

class RawClient extends Reader {
  static async connect(endpoints, options) {
    return new RawClient((await connect(op.rawConnect, endpoints, options)).handle)
  }

  async withDeadline(milliseconds) {
    return new RawClient((await quick(this.handle, op.withDeadline, new Arguments().u64(milliseconds))).handle)
  }

  async withReplicaReads() {
    return new RawClient((await quick(this.handle, op.withReplicaReads, none)).handle)
  }

  metrics() {
    return metrics(this)
  }

  put(k, value, options) {
    return start(this.handle, op.put, key(k).bytes(value).u64(life(options)), options?.signal)
  }

  delete(k, options) {
    return start(this.handle, op.delete, key(k), options?.signal)
  }

  batchPut(pairs, options) {
    return start(this.handle, op.batchPut, new Arguments().pairs(pairs).u64(life(options)), options?.signal)
  }

  batchDelete(keys, options) {
    return start(this.handle, op.batchDelete, keysOf(keys), options?.signal)
  }

  deleteRange(from, end, options) {
    // A bound that is missing by mistake must not stand for all keys.
    return start(this.handle, op.deleteRange, key(from).bytes(end), options?.signal)
  }

  compareAndSwap(k, expected, value, options) {
    return start(this.handle, op.compareAndSwap, key(k).optional(expected).optional(value), options?.signal)
  }

  watch(options) {
    return Watch.open(this, options)
  }

  ttl(k, options) {
    return start(this.handle, op.ttl, key(k), options?.signal)
  }

  checksum(from, end, options) {
    return start(this.handle, op.checksum, new Arguments().range(from, end), options?.signal)
  }
}

class Snapshot extends Reader {}

class Transaction extends Reader {
  constructor({ handle }) {
    super(handle)
    this.ended = false
  }

  startTs(options) {
    return start(this.handle, op.startTs, none, options?.signal)
  }

  getForUpdate(k, options) {
    return start(this.handle, op.getForUpdate, key(k), options?.signal)
  }

  batchGetForUpdate(keys, options) {
    return start(this.handle, op.batchGetForUpdate, keysOf(keys), options?.signal)
  }

  put(k, value, options) {
    return quick(this.handle, op.put, key(k).bytes(value), options?.signal)
  }

  batchPut(pairs, options) {
    return quick(this.handle, op.batchPut, new Arguments().pairs(pairs), options?.signal)
  }

  insert(k, value, options) {
    return quick(this.handle, op.insert, key(k).bytes(value), options?.signal)
  }

  delete(k, options) {
    return quick(this.handle, op.delete, key(k), options?.signal)
  }

  lockKeys(keys, options) {
    return quick(this.handle, op.lockKeys, keysOf(keys), options?.signal)
  }

  savepoint(options) {
    return quick(this.handle, op.savepoint, none, options?.signal)
  }

  rollbackTo(savepoint, options) {
    return quick(this.handle, op.rollbackTo, new Arguments().u64(savepoint), options?.signal)
  }

  commit(options) {
    this.ended = true
    return start(this.handle, op.commit, none, options?.signal)
  }

  rollback(options) {
    this.ended = true
    return start(this.handle, op.rollback, none, options?.signal)
  }
}

class TxnClient extends Held {
  static async connect(endpoints, options) {
    return new TxnClient((await connect(op.txnsConnect, endpoints, options)).handle)
  }

  async withDeadline(milliseconds) {
    return new TxnClient((await quick(this.handle, op.withDeadline, new Arguments().u64(milliseconds))).handle)
  }

  metrics() {
    return metrics(this)
  }

  async begin(options) {
    const given = options?.lockWait === 0 ? { ...options, lockWait: 'no' } : options
    return new Transaction(await quick(this.handle, op.begin, new Arguments().bytes(text(given)), options?.signal))
  }

  async transaction(work, options) {
    const txn = await this.begin(options)
    try {
      const answer = await work(txn)
      if (!txn.ended) await txn.commit({ signal: options?.signal })
      return answer
    } catch (error) {
      if (!txn.ended) await txn.rollback().catch(() => {})
      throw error
    } finally {
      txn.close()
    }
  }

  timestamp(options) {
    return start(this.handle, op.timestamp, none, options?.signal)
  }

  async snapshot(ts = 0n, options) {
    const args = new Arguments().u64(ts).bytes(options?.readFrom ?? 'leader')
    return new Snapshot(Number(await quick(this.handle, op.snapshot, args)))
  }

  watch(options) {
    return Watch.open(this, options)
  }

  gc(safePoint, options) {
    return start(this.handle, op.gc, new Arguments().u64(safePoint), options?.signal)
  }

  resolveLocks(from, end, ts, options) {
    return start(this.handle, op.resolveLocks, new Arguments().range(from, end).u64(ts), options?.signal)
  }
}

module.exports = { RawClient, TxnClient, Transaction, Snapshot, Watch, FerriteError, LATEST }
