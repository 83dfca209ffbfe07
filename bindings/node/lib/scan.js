'use strict'

const { op, Arguments, bytes } = require('./wire')
const { quick, now, Held } = require('./calls')
const { chain } = require('./combinators')
const { known } = require('./options')
const { ReadPromise } = require('./reads')

const AsyncIteratorPrototype = Object.getPrototypeOf(Object.getPrototypeOf(async function* () {}.prototype))

/** Returns the first key after those that start with `prefix`, which is empty if there is none. */
function prefixEnd(prefix) {
  const last = prefix.findLastIndex((byte) => byte !== 0xff)
  const end = Buffer.from(prefix.subarray(0, last + 1))
  if (last >= 0) end[last]++
  return end
}

/**
 * The pairs or entries of a range. It behaves like an async generator, except that an error does not end it: a generator would
 * then report a normal end, with pairs missing. The next read resumes at the same position instead.
 */
class Scan {
  #source
  #operation
  #args
  #signal
  #held
  #page = []
  #at = 0
  /** The read in flight, which concurrent calls of `next` share. */
  #reading
  /** The last call of `next`, if it had to wait. */
  #last
  #isEnded = false

  constructor(source, operation, rest) {
    const options = known(rest, ['prefix', 'start', 'end', 'limit', 'reverse', 'keysOnly'])
    const { prefix, start, end, limit = 0, reverse = false, keysOnly = false } = options
    if (prefix !== undefined && (start ?? end) !== undefined) throw new TypeError('expected either a range or a prefix')
    const range = prefix === undefined ? [start, end] : [prefix, prefixEnd(bytes(prefix))]
    this.#args = new Arguments().range(...range).u64(limit).byte(reverse ? 1 : 0).byte(keysOnly ? 1 : 0)
    this.#source = source
    this.#operation = operation
    this.#signal = options.signal
  }

  next() {
    const last = this.#last
    this.#last = undefined
    if (last?.isMissed) {
      const again = (result) => (last.isMissed ? result : this.#take())
      return (this.#last = ReadPromise.resolve(chain(last, again, () => this.#take())))
    }
    if (this.#at < this.#page.length) return this.#take()
    return (this.#last = ReadPromise.resolve(this.#take()))
  }

  async return(value) {
    this.#last = undefined
    this.#end()
    return { value: await value, done: true }
  }

  async throw(error) {
    this.#last = undefined
    this.#end()
    throw error
  }

  async #take() {
    while (this.#at === this.#page.length && !this.#isEnded) {
      await (this.#reading ??= this.#read().finally(() => (this.#reading = undefined)))
    }
    return this.#isEnded ? { value: undefined, done: true } : { value: this.#page[this.#at++], done: false }
  }

  async #read() {
    // Neither call is batched, so the first read keeps its place among the calls of a transaction.
    this.#held ??= new Held(Number(now(this.#source.handle, this.#operation, this.#args)))
    const page = await quick(this.#held.handle, op.next, new Arguments().u32(0), this.#signal, Promise, this.#source.handle)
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
