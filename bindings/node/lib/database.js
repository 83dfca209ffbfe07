'use strict'
// `open` and its database. The library supplies the defaults, such as serializable transactions. database.d.ts documents the calls.

const { op, Arguments } = require('./wire')
const { start, quick, Held } = require('./calls')
const { batchOf } = require('./batch')
const { Client } = require('./client')
const { encodeRange, Decoder } = require('./codec')
const { CheckFailedError } = require('./errors')
const { Lease } = require('./lease')
const { known, optionsOf, signalOf, text } = require('./options')
const { run, transactionArguments } = require('./run')
const { Transaction } = require('./transaction')
const { Snapshot, StaleView, keyArguments, putCall } = require('./views')
const { Watch } = require('./watch')

async function open(endpoints = '127.0.0.1:2379', ...rest) {
  if (endpoints?.[Symbol.iterator] === undefined) throw new TypeError('expected the endpoints first, and then the options')
  const { text: isText, ...options } = optionsOf(rest)
  return new Database(new Client(await Client.connect(op.open, endpoints, options)), new Decoder(Boolean(isText)))
}

class Database extends Snapshot {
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
    return run(this, this.#decoder, work, optionsOf(rest))
  }

  async begin(...rest) {
    const options = optionsOf(rest)
    return new Transaction(await quick(this.handle, op.begin, transactionArguments(options), options.signal), this.#decoder)
  }

  async apply(checks, mutations, ...rest) {
    try {
      return await start(this.handle, op.apply, batchOf(checks, mutations), signalOf(rest))
    } catch (error) {
      if (error instanceof CheckFailedError) error.current = this.#decoder.entry(error.current)
      throw error
    }
  }

  async tryApply(checks, mutations, ...rest) {
    const applied = await start(this.handle, op.tryApply, batchOf(checks, mutations), signalOf(rest))
    return applied.committed ? applied : { ...applied, current: this.#decoder.entry(applied.current) }
  }

  async snapshot(ts = 0n, ...rest) {
    const { readFrom, signal } = known(rest, ['readFrom'])
    const handle = await quick(this.handle, op.snapshot, new Arguments().u64(ts).bytes(readFrom ?? 'leader'), signal)
    return new Snapshot(new Held(Number(handle)), this.#decoder)
  }

  async staleSnapshot(...rest) {
    const options = known(rest, ['prefix', 'start', 'end'])
    const keys = encodeRange(options)
    const handle = await quick(this.handle, op.staleSnapshot, new Arguments().range(keys.start, keys.end), options.signal)
    return new StaleView(new Held(Number(handle)), this.#decoder)
  }

  watch(...rest) {
    return Watch.open(this, this.#decoder, rest)
  }

  async lock(key, ...rest) {
    const { value, ttl, wait, signal } = known(rest, ['ttl', 'wait', 'value'])
    const args = keyArguments(key).bytes(value ?? '').bytes(text({ ttl, wait: wait === Infinity ? undefined : wait }))
    return Lease.unlessAborted(new Lease(await start(this.handle, op.lock, args, signal)), signal)
  }

  async withLock(key, work, ...rest) {
    return Lease.during(await this.lock(key, ...rest), work)
  }

  async holder(key, ...rest) {
    return this.#decoder.value(await start(this.handle, op.holder, keyArguments(key), signalOf(rest)))
  }

  async outcome(token, ...rest) {
    return start(this.handle, op.outcome, new Arguments().bytes(token), signalOf(rest))
  }

  async timestamp(...rest) {
    return start(this.handle, op.timestamp, new Arguments(), signalOf(rest))
  }

  async metrics(...rest) {
    return this.#client.metrics(...rest)
  }

  async withDeadline(milliseconds, ...rest) {
    return new Database(new Client(await this.#client.derive(milliseconds, rest)), this.#decoder)
  }
}

module.exports = { open }
