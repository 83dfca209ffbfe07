'use strict'
// The snapshots, transactions and watches of a database. database.d.ts documents them.

const { isDate } = require('node:util').types
const { op, Arguments, several } = require('./wire')
const { start, quick, now, inFlight, Held } = require('./calls')
const { encodeKey, encodeRange } = require('./codec')
const { Lease } = require('./lease')
const { known, signalOf, expiryOf } = require('./options')
const { Scan, SCAN_OPTIONS } = require('./scan')

const none = new Arguments()
const keyArguments = (key) => new Arguments().bytes(encodeKey(key))
const idOf = (key) => Buffer.from(key.buffer, key.byteOffset, key.length).toString('latin1')

/** Resolves once no microtask is left. A tick that a microtask schedules runs after all others. */
const afterMicrotasks = () => Promise.resolve().then(() => new Promise((resolve) => process.nextTick(resolve)))

/** Returns the arguments and the signal of a put. */
function putCall(key, value, rest) {
  const options = known(rest, ['ttl', 'expiresAt', 'keepTtl'])
  const { expiresAt } = options
  // A number could be seconds or milliseconds.
  if ((expiresAt ?? null) !== null && !isDate(expiresAt)) throw new TypeError(`\`expiresAt\` is ${expiresAt}: expected a Date`)
  return [keyArguments(key).bytes(value).expiry(expiryOf(options)), options.signal]
}

/** The reads of a database, a snapshot and a transaction. */
class View {
  #held
  #decoder

  constructor(held, decoder) {
    this.#held = held
    this.#decoder = decoder
  }

  get handle() {
    return this.#held.handle
  }

  async get(key, ...rest) {
    return this.#decoder.value(await start(this.handle, op.get, keyArguments(key), signalOf(rest)))
  }

  async getEntry(key, ...rest) {
    const [entry] = await start(this.handle, op.getEntry, keyArguments(key), signalOf(rest))
    return this.#decoder.entry(entry)
  }

  async getMany(keys, ...rest) {
    const encoded = several(keys, 'keys').map(encodeKey)
    const ids = encoded.map(idOf)
    const pairs = await start(this.handle, op.batchGet, new Arguments().keys(encoded), signalOf(rest))
    const found = new Map(pairs.map(([key, value]) => [idOf(key), value]))
    return ids.map((id) => this.#decoder.value(found.get(id)))
  }

  scan(...rest) {
    const options = known(rest, SCAN_OPTIONS)
    const decodeKey = this.#decoder.keysOf(options)
    const decode = ([key, value]) => [decodeKey(key), this.#decoder.value(value)]
    const scan = new Scan(this, op.scan, [{ ...options, prefix: undefined, ...encodeRange(options) }], decode)
    // The library takes 0 for no limit.
    if (options.limit === 0) scan.return()
    return scan
  }

  close() {
    this.#held.close()
  }
}

class StaleView extends View {
  async staleTime(...rest) {
    const milliseconds = await start(this.handle, op.staleTime, none, signalOf(rest))
    return milliseconds === undefined ? undefined : new Date(Number(milliseconds))
  }
}

/**
 * A transaction. The library enforces the commit rule, and this class reports what only it can see: a write that failed before it
 * reached the library, and a call whose result has not reached the program.
 */
class Txn extends View {
  #decoder
  #writesStarted = 0
  #writesEnded = 0

  constructor({ handle }, decoder) {
    super(new Held(handle), decoder)
    this.#decoder = decoder
  }

  /** Starts `operation`, which is one of the two commits. */
  static async commit(txn, operation, signal) {
    const [wasBusy, writesEnded] = [inFlight(txn.handle).length > 0, txn.#writesEnded]
    // Work that nothing awaits may be between two of its calls.
    await afterMicrotasks()
    if (wasBusy || inFlight(txn.handle).length > 0 || txn.#writesStarted > writesEnded) now(txn.handle, op.failInFlight, none)
    return start(txn.handle, operation, none, signal)
  }

  async getForUpdate(key, ...rest) {
    return this.#decoder.value(await this.#write(op.getForUpdate, () => [keyArguments(key), signalOf(rest)]))
  }

  put(key, value, ...rest) {
    return this.#write(op.putExpiring, () => putCall(key, value, rest))
  }

  delete(key, ...rest) {
    return this.#write(op.delete, () => [keyArguments(key), signalOf(rest)])
  }

  async deleteRange(...rest) {
    const count = await this.#write(op.deleteRange, () => {
      const options = known(rest, ['prefix', 'start', 'end'])
      // A bound that is missing by mistake must not stand for all keys.
      if (options.prefix === undefined && [options.start, options.end].some((bound) => (bound ?? null) === null)) {
        throw new TypeError('deleteRange needs a prefix, or a start and an end')
      }
      const range = encodeRange(options)
      return [new Arguments().range(range.start, range.end), options.signal]
    })
    return Number(count)
  }

  guard(lease, ...rest) {
    return this.#write(op.guard, () => [Lease.argumentsOf(lease), signalOf(rest)])
  }

  savepoint(...rest) {
    return this.#write(op.savepoint, () => [none, signalOf(rest)])
  }

  rollbackTo(savepoint, ...rest) {
    return this.#write(op.rollbackTo, () => [new Arguments().u64(savepoint), signalOf(rest)])
  }

  async commit(...rest) {
    return Txn.commit(this, op.commit, signalOf(rest)).finally(() => this.close())
  }

  async rollback(...rest) {
    return start(this.handle, op.rollback, none, signalOf(rest)).finally(() => this.close())
  }

  /** `prepare` returns the arguments and the signal, or throws. */
  async #write(operation, prepare) {
    let args, signal
    try {
      ;[args, signal] = prepare()
      signal?.throwIfAborted()
    } catch (error) {
      now(this.handle, op.failWrite, new Arguments().bytes(String(error)))
      throw error
    }
    this.#writesStarted++
    try {
      return await quick(this.handle, operation, args, signal)
    } finally {
      // Most writes complete at once. Without this wait, a missing `await` would be noticed only when one waits for a lock.
      await afterMicrotasks()
      this.#writesEnded++
    }
  }
}

/** The changes of a range, batch by batch. */
class Changes extends Held {
  /** The number of batches that were returned. The library repeats the next one until this grows. */
  #received = 0
  #checkpoint
  #decode
  #signal

  constructor({ handle, checkpoint }, decode, signal) {
    super(handle)
    this.#checkpoint = checkpoint
    this.#decode = decode
    this.#signal = signal
  }

  get checkpoint() {
    return this.#checkpoint
  }

  async next(...rest) {
    const received = this.#received
    const batch = await start(this.handle, op.nextBatch, new Arguments().u64(received), signalOf(rest) ?? this.#signal)
    const changes = batch.changes.map(this.#decode)
    // A read that starts while another is pending gets the same batch, which must count once.
    if (this.#received === received) [this.#received, this.#checkpoint] = [received + 1, batch.checkpoint]
    return { ...batch, changes }
  }

  [Symbol.asyncIterator]() {
    return batchesOf(this)
  }
}

/** Yields the batches of a watch until it is closed, and closes it when the loop ends. */
async function* batchesOf(watch) {
  try {
    for (;;) yield await watch.next()
  } catch (error) {
    if (error?.kind !== 'closed') throw error
  } finally {
    watch.close()
  }
}

module.exports = { View, StaleView, Txn, Changes, batchesOf, keyArguments, putCall }
