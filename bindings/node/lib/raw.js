'use strict'
// The client for raw keys, which have no transactions.

const { op, Arguments } = require('./wire')
const { start, quick } = require('./calls')
const { Client } = require('./client')
const { Decoder } = require('./codec')
const { known, optionsOf, signalOf } = require('./options')
const { Scan } = require('./scan')
const { Watch } = require('./watch')

const decoder = new Decoder(false)
const TTL = ['ttl']
const none = new Arguments()
const key = (value) => new Arguments().bytes(value)
const keysOf = (values) => new Arguments().keys(values)

/** Returns the TTL in milliseconds, or 0 if the value does not expire. */
function life(options) {
  const ttl = options.ttl ?? undefined
  return ttl === undefined ? 0 : ttl < 1 ? 1 : ttl
}

class RawClient extends Client {
  static async connect(endpoints, ...rest) {
    return new RawClient(await Client.connect(op.rawConnect, endpoints, optionsOf(rest)))
  }

  async withDeadline(milliseconds, ...rest) {
    return new RawClient(await this.derive(milliseconds, rest))
  }

  async withReplicaReads(...rest) {
    return new RawClient((await quick(this.handle, op.withReplicaReads, none, signalOf(rest))).handle)
  }

  get(k, ...rest) {
    return start(this.handle, op.get, key(k), signalOf(rest))
  }

  batchGet(keys, ...rest) {
    return start(this.handle, op.batchGet, keysOf(keys), signalOf(rest))
  }

  scan(...rest) {
    return new Scan(this, op.scan, rest)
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
    return Watch.open(this, decoder, rest)
  }

  ttl(k, ...rest) {
    return start(this.handle, op.ttl, key(k), signalOf(rest))
  }

  checksum(from, end, ...rest) {
    return start(this.handle, op.checksum, new Arguments().range(from, end), signalOf(rest))
  }
}

module.exports = { RawClient }
