'use strict'
// `open` and its database. The library supplies the defaults, such as serializable transactions. database.d.ts documents the calls.

const { op, Arguments } = require('./wire')
const { start, quick, Held } = require('./calls')
const { TxnClient, connect, watchArguments } = require('./clients')
const { encodeKey, encodeRange, Decoder } = require('./codec')
const { known, optionsOf, signalOf } = require('./options')
const { run, transactionArguments } = require('./run')
const { View, StaleView, Txn, Changes, keyArguments, putCall } = require('./views')

async function open(endpoints = '127.0.0.1:2379', ...rest) {
  if (endpoints?.[Symbol.iterator] === undefined) throw new TypeError('expected the endpoints first, and then the options')
  const { text, ...options } = optionsOf(rest)
  const { handle } = await connect(op.open, endpoints, [options])
  return new Database(new TxnClient(handle), new Decoder(Boolean(text)))
}

class Database extends View {
  #client
  #decoder

  constructor(client, decoder) {
    super(client, decoder)
    this.#client = client
    this.#decoder = decoder
  }

  async put(key, value, ...rest) {
    await start(this.handle, op.putExpiring, ...putCall(key, value, rest))
  }

  async delete(key, ...rest) {
    await start(this.handle, op.delete, keyArguments(key), signalOf(rest))
  }

  async run(work, ...rest) {
    return run(this, work, optionsOf(rest), {
      create: (reply) => new Txn(reply, this.#decoder),
      commit: (txn, signal) => Txn.commit(txn, op.commitAttempt, signal),
    })
  }

  async begin(...rest) {
    const options = optionsOf(rest)
    return new Txn(await quick(this.handle, op.begin, transactionArguments(options), options.signal), this.#decoder)
  }

  async apply(checks, mutations, ...rest) {
    const applied = await this.#client.apply(checks, mutations, ...rest)
    return applied.committed ? applied : { ...applied, current: this.#decoder.entry(applied.current) }
  }

  async applyOrThrow(checks, mutations, ...rest) {
    return this.#client.applyOrThrow(checks, mutations, ...rest)
  }

  async snapshot(...args) {
    return new View(await this.#client.snapshot(...args), this.#decoder)
  }

  async staleSnapshot(...rest) {
    const options = known(rest, ['prefix', 'start', 'end'])
    const keys = encodeRange(options)
    const handle = await quick(this.handle, op.staleSnapshot, new Arguments().range(keys.start, keys.end), options.signal)
    return new StaleView(new Held(Number(handle)), this.#decoder)
  }

  async watch(...rest) {
    const options = optionsOf(rest)
    const keys = options.key === undefined ? { prefix: undefined, ...encodeRange(options) } : { key: encodeKey(options.key) }
    const reply = await start(this.handle, op.watch, watchArguments({ ...options, ...keys }), options.signal)
    const decodeKey = this.#decoder.keysOf(options)
    return new Changes(reply, (change) => this.#decoder.change(change, decodeKey), options.signal)
  }

  async lock(key, ...rest) {
    return this.#client.lock(encodeKey(key), ...rest)
  }

  async withLock(key, work, ...rest) {
    return this.#client.withLock(encodeKey(key), work, ...rest)
  }

  async holder(key, ...rest) {
    return this.#decoder.value(await this.#client.holder(encodeKey(key), ...rest))
  }

  async outcome(token, ...rest) {
    return this.#client.outcome(token, ...rest)
  }

  async timestamp(...rest) {
    return this.#client.timestamp(...rest)
  }

  async metrics(...rest) {
    return this.#client.metrics(...rest)
  }

  async withDeadline(milliseconds, ...rest) {
    return new Database(await this.#client.withDeadline(milliseconds, ...rest), this.#decoder)
  }
}

module.exports = { open }
