'use strict'
// The reads of a database, its snapshots and its transactions. database.d.ts documents them.

const { op, Arguments, several } = require('./wire')
const { start } = require('./calls')
const { encodeKey } = require('./codec')
const { known, optionsOf, signalOf, expiryOf, EXPIRY } = require('./options')
const { Scan } = require('./scan')

const none = new Arguments()
const keyArguments = (key) => new Arguments().bytes(encodeKey(key))
/** Copies the keys, which the program may change while the call runs. */
const encodeKeys = (keys) => several(keys, 'keys').map((key) => Buffer.from(encodeKey(key)))

/** Looks up each key in pairs. */
function valuesOf(keys, pairs) {
  const found = new Map(pairs.map(([key, value]) => [key.toString('latin1'), value]))
  return keys.map((key) => found.get(key.toString('latin1')))
}

/** Returns the arguments and the signal of a put. */
function putCall(key, value, rest) {
  const options = known(rest, EXPIRY)
  return [keyArguments(key).bytes(value).expiry(expiryOf(options)), options.signal]
}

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
    const encoded = encodeKeys(keys)
    const pairs = await start(this.handle, op.batchGet, new Arguments().keys(encoded), signalOf(rest))
    return valuesOf(encoded, pairs).map((value) => this.#decoder.value(value))
  }

  scan(...rest) {
    const decodeKey = this.#decoder.keysOf(optionsOf(rest))
    return new Scan(this, op.scan, rest, ([key, value]) => [decodeKey(key), this.#decoder.value(value)])
  }

  close() {
    this.#held.close()
  }
}

class Snapshot extends View {
  #decoder

  constructor(held, decoder) {
    super(held, decoder)
    this.#decoder = decoder
  }

  async getEntries(keys, ...rest) {
    const encoded = encodeKeys(keys)
    const entries = await start(this.handle, op.batchGetEntries, new Arguments().keys(encoded), signalOf(rest))
    return valuesOf(encoded, entries.map((entry) => [entry.key, entry])).map((entry) => this.#decoder.entry(entry))
  }

  scanEntries(...rest) {
    const decodeKey = this.#decoder.keysOf(optionsOf(rest))
    return new Scan(this, op.scanEntries, rest, (entry) => [decodeKey(entry.key), this.#decoder.entry(entry)])
  }
}

class StaleView extends Snapshot {
  async staleTime(...rest) {
    const milliseconds = await start(this.handle, op.staleTime, none, signalOf(rest))
    return milliseconds === undefined ? undefined : new Date(Number(milliseconds))
  }
}

module.exports = { View, Snapshot, StaleView, encodeKeys, keyArguments, putCall, valuesOf }
