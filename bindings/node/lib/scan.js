'use strict'

const { op, Arguments } = require('./wire')
const { quick, now, Held } = require('./calls')
const { encodeRange } = require('./codec')
const { known } = require('./options')

const AsyncIteratorPrototype = Object.getPrototypeOf(Object.getPrototypeOf(async function* () {}.prototype))
const NO_LIMIT = 2n ** 64n - 1n
const SCAN_OPTIONS = ['prefix', 'start', 'end', 'limit', 'reverse', 'keysOnly']

/**
 * The pairs or entries of a range. It behaves like an async generator, except that an error does not end it: a generator would
 * then report a normal end, with pairs missing. The next read resumes at the same position instead.
 */
class Scan {
  #source
  #operation
  #args
  #signal
  #decode
  #held
  #page = []
  #at = 0
  /** The read in flight, which concurrent calls of `next` share. */
  #reading
  #isEnded = false

  constructor(source, operation, rest, decode = (item) => item) {
    const options = known(rest, SCAN_OPTIONS)
    const { start, end } = encodeRange(options)
    this.#args = new Arguments().range(start, end).u64(options.limit ?? NO_LIMIT).byte(options.reverse ? 1 : 0).byte(options.keysOnly ? 1 : 0)
    this.#source = source
    this.#operation = operation
    this.#signal = options.signal
    this.#decode = decode
  }

  async next() {
    while (this.#at === this.#page.length && !this.#isEnded) {
      await (this.#reading ??= this.#read().finally(() => (this.#reading = undefined)))
    }
    if (this.#isEnded) return { value: undefined, done: true }
    const value = this.#decode(this.#page[this.#at])
    this.#at++
    return { value, done: false }
  }

  async return(value) {
    this.#end()
    return { value: await value, done: true }
  }

  async throw(error) {
    this.#end()
    throw error
  }

  async #read() {
    // Neither call is batched, so the first read keeps its place among the calls of a transaction.
    this.#held ??= new Held(Number(now(this.#source.handle, this.#operation, this.#args)))
    const page = await quick(this.#held.handle, op.next, new Arguments().u32(0), this.#signal, this.#source.handle)
    if (page.length === 0) this.#end()
    this.#page = page
    this.#at = 0
  }

  #end() {
    this.#isEnded = true
    this.#held?.close()
  }
}

Object.setPrototypeOf(Scan.prototype, AsyncIteratorPrototype)

module.exports = { Scan }
