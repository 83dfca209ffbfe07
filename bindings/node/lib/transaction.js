'use strict'

const { op, Arguments, several } = require('./wire')
const { start, quick, now, isBusy, Held } = require('./calls')
const { encodeKey, encodeRange } = require('./codec')
const { Lease } = require('./lease')
const { known, signalOf } = require('./options')
const { View, encodeKeys, keyArguments, putCall, valuesOf } = require('./views')

const none = new Arguments()

/** Resolves once no microtask is left. A tick that a microtask schedules runs after all others. */
const afterMicrotasks = () => Promise.resolve().then(() => new Promise((resolve) => process.nextTick(resolve)))

/**
 * A transaction. The library enforces the commit rule, and this class reports what only it can see: a write that failed before it
 * reached the library, and a call whose result has not reached the program.
 */
class Transaction extends View {
  #decoder
  #writesStarted = 0
  #writesEnded = 0

  constructor({ handle }, decoder) {
    super(new Held(handle), decoder)
    this.#decoder = decoder
  }

  /** Starts `operation`, which is one of the two commits. */
  static async commit(txn, operation, signal) {
    const [wasBusy, writesEnded] = [isBusy(txn.handle), txn.#writesEnded]
    // Work that nothing awaits may be between two of its calls.
    await afterMicrotasks()
    if (wasBusy || isBusy(txn.handle) || txn.#writesStarted > writesEnded) now(txn.handle, op.failInFlight, none)
    return start(txn.handle, operation, none, signal)
  }

  async getForUpdate(key, ...rest) {
    return this.#decoder.value(await this.#write(op.getForUpdate, () => [keyArguments(key), signalOf(rest)]))
  }

  async getManyForUpdate(keys, ...rest) {
    let encoded
    const pairs = await this.#write(op.batchGetForUpdate, () => [new Arguments().keys((encoded = encodeKeys(keys))), signalOf(rest)])
    return valuesOf(encoded, pairs).map((value) => this.#decoder.value(value))
  }

  lockKeys(keys, ...rest) {
    return this.#write(op.lockKeys, () => [new Arguments().keys(encodeKeys(keys)), signalOf(rest)])
  }

  async startTs(...rest) {
    return start(this.handle, op.startTs, none, signalOf(rest))
  }

  insert(key, value, ...rest) {
    return this.#write(op.insert, () => [keyArguments(key).bytes(value), signalOf(rest)])
  }

  putMany(pairs, ...rest) {
    return this.#write(op.batchPut, () => {
      const encoded = several(pairs, 'pairs').map((pair) => several(pair, 'a key and its value')).map(([key, value]) => [encodeKey(key), value])
      return [new Arguments().pairs(encoded), signalOf(rest)]
    })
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
    return Transaction.commit(this, op.commit, signalOf(rest)).finally(() => this.close())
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

module.exports = { Transaction }
