'use strict'
// TiKV's API: the raw and the transactional client.

const { op, Arguments } = require('./wire')
const { start, quick, now, Held } = require('./calls')
const { batchOf } = require('./batch')
const { commit, GetPromise, EntryPromise } = require('./commit')
const { CheckFailedError } = require('./errors')
const { Lease } = require('./lease')
const { optionsOf, known, signalOf, expiryOf, text, EXPIRY } = require('./options')
const { ReadPromise, RacedScan } = require('./reads')
const { run, transactionArguments } = require('./run')
const { batchesOf } = require('./views')
const { write } = require('./writes')

/** For `snapshot`: reads the latest version of each key, which is not consistent across keys. */
const LATEST = 2n ** 64n - 1n

const TTL = ['ttl']
const none = new Arguments()
const key = (value) => new Arguments().bytes(value)
const keysOf = (values) => new Arguments().keys(values)

/** Returns the TTL in milliseconds, or 0 if the value does not expire. */
function life(options) {
  const ttl = options.ttl ?? undefined
  return ttl === undefined ? 0 : ttl < 1 ? 1 : ttl
}

function connect(operation, endpoints, rest) {
  const options = optionsOf(rest)
  const list = typeof endpoints === 'string' ? endpoints : Array.from(endpoints).join(',')
  return start(0, operation, new Arguments().bytes(list).bytes(text(options)), options.signal)
}

/** Returns a client's metrics in the Prometheus text format. */
const metrics = async (client, rest) => (await quick(client.handle, op.metrics, none, signalOf(rest))).toString()

/** Reads one entry from a snapshot or a transaction. */
const getEntry = (reader, k, rest) => start(reader.handle, op.getEntry, key(k), signalOf(rest), EntryPromise)

function watchArguments({ start: from, end, prefix, key: only, ...options }) {
  if (options.match !== undefined) throw new TypeError('unknown option `match`: use key, prefix, or start and end')
  if ([from ?? end, prefix, only].filter((given) => given !== undefined).length > 1) {
    throw new TypeError('expected only one of a range, a prefix and a key')
  }
  const match = only !== undefined ? 'key' : prefix !== undefined ? 'prefix' : 'range'
  return new Arguments().range(only ?? prefix ?? from, end).bytes(text({ ...options, match }))
}

/** Ends the watches of a client, unless it is already closed. */
function endWatches(client) {
  if (client.handle !== 0) now(client.handle, op.close, none)
}

/** The changes of a range, batch by batch. */
class Watch extends Held {
  /** The number of batches that were read, and the checkpoint after them. */
  #reached
  #last
  #signal

  constructor({ handle, checkpoint }, signal) {
    super(handle)
    this.#reached = { received: 0, checkpoint }
    this.#signal = signal
  }

  static async open(client, rest) {
    const options = optionsOf(rest)
    return new Watch(await start(client.handle, op.watch, watchArguments(options), options.signal), options.signal)
  }

  get checkpoint() {
    return this.#position().checkpoint
  }

  next(...rest) {
    const before = this.#position()
    // The library repeats a batch that was missed, so the earlier read must no longer count it.
    if (this.#last?.promise.isMissed) this.#last.isReplaced = true
    const read = { before, isReplaced: false }
    read.promise = ReadPromise.resolve(this.#read(read, rest))
    this.#reached = before
    this.#last = read
    return read.promise
  }

  #position() {
    return this.#last?.promise.isMissed ? this.#last.before : this.#reached
  }

  async #read(read, rest) {
    const { received } = read.before
    const batch = await start(this.handle, op.nextBatch, new Arguments().u64(received), signalOf(rest) ?? this.#signal)
    // A read that starts while another is pending gets the same batch, which must count once.
    if (!read.isReplaced && this.#reached.received === received) {
      this.#reached = { received: received + 1, checkpoint: batch.checkpoint }
    }
    return batch
  }

  [Symbol.asyncIterator]() {
    return batchesOf(this)
  }
}

/** Read operations shared by clients, snapshots and transactions. */
class Reader extends Held {
  get(k, ...rest) {
    return start(this.handle, op.get, key(k), signalOf(rest))
  }

  batchGet(keys, ...rest) {
    return start(this.handle, op.batchGet, keysOf(keys), signalOf(rest))
  }

  scan(...rest) {
    return new RacedScan(this, op.scan, rest)
  }
}

class RawClient extends Reader {
  static async connect(endpoints, ...rest) {
    return new RawClient((await connect(op.rawConnect, endpoints, rest)).handle)
  }

  async withDeadline(milliseconds, ...rest) {
    return new RawClient((await quick(this.handle, op.withDeadline, new Arguments().u64(milliseconds), signalOf(rest))).handle)
  }

  async withReplicaReads(...rest) {
    return new RawClient((await quick(this.handle, op.withReplicaReads, none, signalOf(rest))).handle)
  }

  metrics(...rest) {
    return metrics(this, rest)
  }

  close() {
    endWatches(this)
    super.close()
  }

  put(k, value, ...rest) {
    const options = known(rest, TTL)
    return start(this.handle, op.put, key(k).bytes(value).u64(life(options)), options.signal)
  }

  delete(k, ...rest) {
    return start(this.handle, op.delete, key(k), signalOf(rest))
  }

  batchPut(pairs, ...rest) {
    const options = known(rest, TTL)
    return start(this.handle, op.batchPut, new Arguments().pairs(pairs).u64(life(options)), options.signal)
  }

  batchDelete(keys, ...rest) {
    return start(this.handle, op.batchDelete, keysOf(keys), signalOf(rest))
  }

  deleteRange(from, end, ...rest) {
    // A bound that is missing by mistake must not stand for all keys.
    return start(this.handle, op.deleteRange, key(from).bytes(end), signalOf(rest))
  }

  compareAndSwap(k, expected, value, ...rest) {
    return start(this.handle, op.compareAndSwap, key(k).optional(expected).optional(value), signalOf(rest))
  }

  watch(...rest) {
    return Watch.open(this, rest)
  }

  ttl(k, ...rest) {
    return start(this.handle, op.ttl, key(k), signalOf(rest))
  }

  checksum(from, end, ...rest) {
    return start(this.handle, op.checksum, new Arguments().range(from, end), signalOf(rest))
  }
}

class Snapshot extends Reader {
  getEntry(k, ...rest) {
    return getEntry(this, k, rest)
  }

  batchGetEntries(keys, ...rest) {
    return start(this.handle, op.batchGetEntries, keysOf(keys), signalOf(rest))
  }

  scanEntries(...rest) {
    return new RacedScan(this, op.scanEntries, rest)
  }
}

class Transaction extends Reader {
  constructor({ handle }) {
    super(handle)
    this.ended = false
  }

  startTs(...rest) {
    return start(this.handle, op.startTs, none, signalOf(rest))
  }

  get(k, ...rest) {
    return start(this.handle, op.get, key(k), signalOf(rest), GetPromise)
  }

  batchGet(keys, ...rest) {
    return start(this.handle, op.batchGet, keysOf(keys), signalOf(rest), GetPromise)
  }

  getEntry(k, ...rest) {
    return getEntry(this, k, rest)
  }

  getForUpdate(k, ...rest) {
    return write(start, this.handle, op.getForUpdate, key(k), signalOf(rest))
  }

  batchGetForUpdate(keys, ...rest) {
    return write(start, this.handle, op.batchGetForUpdate, keysOf(keys), signalOf(rest))
  }

  put(k, value, ...rest) {
    const options = known(rest, EXPIRY)
    const expiry = expiryOf(options)
    const args = key(k).bytes(value)
    if (expiry === undefined) return write(quick, this.handle, op.put, args, options.signal)
    return write(quick, this.handle, op.putExpiring, args.expiry(expiry), options.signal)
  }

  batchPut(pairs, ...rest) {
    return write(quick, this.handle, op.batchPut, new Arguments().pairs(pairs), signalOf(rest))
  }

  insert(k, value, ...rest) {
    return write(quick, this.handle, op.insert, key(k).bytes(value), signalOf(rest))
  }

  delete(k, ...rest) {
    return write(quick, this.handle, op.delete, key(k), signalOf(rest))
  }

  deleteRange(from, end, ...rest) {
    // A bound that is missing by mistake must not stand for all keys.
    return write(start, this.handle, op.deleteRange, key(from).bytes(end), signalOf(rest))
  }

  lockKeys(keys, ...rest) {
    return write(quick, this.handle, op.lockKeys, keysOf(keys), signalOf(rest))
  }

  guard(lease, ...rest) {
    return write(quick, this.handle, op.guard, Lease.argumentsOf(lease), signalOf(rest))
  }

  savepoint(...rest) {
    return quick(this.handle, op.savepoint, none, signalOf(rest))
  }

  rollbackTo(savepoint, ...rest) {
    return write(quick, this.handle, op.rollbackTo, new Arguments().u64(savepoint), signalOf(rest))
  }

  commit(...rest) {
    const signal = signalOf(rest)
    this.ended = true
    return commit(this.handle, op.commit, signal, false)
  }

  rollback(...rest) {
    this.ended = true
    return start(this.handle, op.rollback, none, signalOf(rest))
  }
}

class TxnClient extends Held {
  static async connect(endpoints, ...rest) {
    return new TxnClient((await connect(op.txnsConnect, endpoints, rest)).handle)
  }

  async withDeadline(milliseconds, ...rest) {
    return new TxnClient((await quick(this.handle, op.withDeadline, new Arguments().u64(milliseconds), signalOf(rest))).handle)
  }

  metrics(...rest) {
    return metrics(this, rest)
  }

  close() {
    endWatches(this)
    super.close()
  }

  async begin(...rest) {
    const options = optionsOf(rest)
    return new Transaction(await quick(this.handle, op.begin, transactionArguments(options), options.signal))
  }

  async run(work, ...rest) {
    return run(this, work, optionsOf(rest), {
      create: (reply) => new Transaction(reply),
      commit: (txn, signal) => commit(txn.handle, op.commitAttempt, signal, true),
    })
  }

  apply(checks, mutations, ...rest) {
    return start(this.handle, op.apply, batchOf(checks, mutations), signalOf(rest))
  }

  async applyOrThrow(checks, mutations, ...rest) {
    const applied = await this.apply(checks, mutations, ...rest)
    if (!applied.committed) throw new CheckFailedError(applied)
    return applied
  }

  async lock(k, ...rest) {
    const { value, ttl, wait, signal } = known(rest, ['ttl', 'wait', 'value'])
    const args = key(k).bytes(value ?? '').bytes(text({ ttl, wait: wait === Infinity ? undefined : wait }))
    return Lease.unlessAborted(new Lease(await start(this.handle, op.lock, args, signal)), signal)
  }

  async withLock(k, work, ...rest) {
    return Lease.during(await this.lock(k, ...rest), work)
  }

  holder(k, ...rest) {
    return start(this.handle, op.holder, key(k), signalOf(rest))
  }

  outcome(token, ...rest) {
    return start(this.handle, op.outcome, new Arguments().bytes(token), signalOf(rest))
  }

  async transaction(work, ...rest) {
    const options = optionsOf(rest)
    const txn = await this.begin(options)
    try {
      const answer = await work(txn)
      if (txn.ended) return answer
      txn.ended = true
      await commit(txn.handle, op.commit, options.signal, true)
      return answer
    } catch (error) {
      if (!txn.ended) await txn.rollback().catch(() => {})
      throw error
    } finally {
      txn.close()
    }
  }

  timestamp(...rest) {
    return start(this.handle, op.timestamp, none, signalOf(rest))
  }

  async snapshot(ts = 0n, ...rest) {
    const { readFrom, signal } = known(rest, ['readFrom'])
    const args = new Arguments().u64(ts).bytes(readFrom ?? 'leader')
    return new Snapshot(Number(await quick(this.handle, op.snapshot, args, signal)))
  }

  watch(...rest) {
    return Watch.open(this, rest)
  }

  gc(safePoint, ...rest) {
    return start(this.handle, op.gc, new Arguments().u64(safePoint), signalOf(rest))
  }

  resolveLocks(from, end, ts, ...rest) {
    return start(this.handle, op.resolveLocks, new Arguments().range(from, end).u64(ts), signalOf(rest))
  }
}

module.exports = { RawClient, TxnClient, Transaction, Snapshot, Watch, LATEST, connect, watchArguments }
