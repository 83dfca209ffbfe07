'use strict'

const { op, Arguments } = require('./wire')
const { start, Held } = require('./calls')
const { encodeKey, encodeRange } = require('./codec')
const { optionsOf, signalOf, text } = require('./options')

/** The changes of a range, batch by batch. */
class Watch extends Held {
  /** The number of batches that were returned. The library repeats the next one until this grows. */
  #received = 0
  /** The last of them, or the start. */
  #position
  #decode
  #signal

  constructor(reply, decode, signal) {
    super(reply.handle)
    this.#position = reply
    this.#decode = decode
    this.#signal = signal
  }

  static async open(client, decoder, rest) {
    const { key, prefix, start: first, end, ...options } = optionsOf(rest)
    const range = { prefix, start: first, end }
    if (options.match !== undefined) throw new TypeError('unknown option `match`: use key, prefix, or start and end')
    if (key !== undefined && (prefix ?? first ?? end) !== undefined) throw new TypeError('expected either a key, or a prefix and a range')
    const keys = key === undefined ? encodeRange(range) : { start: encodeKey(key) }
    const args = new Arguments().range(keys.start, keys.end).bytes(text({ ...options, match: key === undefined ? 'range' : 'key' }))
    const decodeKey = decoder.keysOf({ key, ...range })
    return new Watch(await start(client.handle, op.watch, args, options.signal), (change) => decoder.change(change, decodeKey), options.signal)
  }

  get checkpoint() {
    return this.#position.checkpoint
  }

  get checkpointTs() {
    return this.#position.checkpointTs
  }

  async next(...rest) {
    const received = this.#received
    const { changes, ...position } = await start(this.handle, op.nextBatch, new Arguments().u64(received), signalOf(rest) ?? this.#signal)
    const batch = { ...position, changes: changes.map(this.#decode) }
    // A read that starts while another is pending gets the same batch, which must count once.
    if (this.#received === received) [this.#received, this.#position] = [received + 1, position]
    return batch
  }

  /** Yields batches until the watch is closed, and closes it when the loop ends. */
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

module.exports = { Watch }
