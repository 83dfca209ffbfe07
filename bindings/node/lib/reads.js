'use strict'

const { observe, combinator, chain } = require('./combinators')
const { Scan } = require('./scan')

/** Passes an object to the `resolve` function of a race, and returns whether it won. Only then does `resolve` look for `then`. */
function wins(resolve, value) {
  let hasWon = false
  Object.defineProperty(value, 'then', { configurable: true, get: () => void (hasWon = true) })
  resolve(value)
  delete value.then
  return hasWon
}

/** The promise of a scan's or a watch's read. It knows whether it lost a race, so that the next read can deliver its data again. */
class ReadPromise extends Promise {
  #isRaced = false
  #isReceived = false

  static get [Symbol.species]() {
    return Promise
  }

  /** Whether only races wait for the data, and it has won none of them. */
  get isMissed() {
    return this.#isRaced && !this.#isReceived
  }

  then(onFulfilled, onRejected) {
    const name = combinator()
    if (name !== 'race' && name !== 'any') {
      // `catch` and `finally` pass the data on, so they count too.
      this.#isReceived = true
      return chain(this, onFulfilled, onRejected)
    }
    this.#isRaced = true
    const offer = (value) => {
      if (wins(onFulfilled, value)) this.#isReceived = true
    }
    return chain(this, offer, onRejected)
  }
}

observe(ReadPromise)

/** A scan that delivers an item again if its read has lost a race. */
class RacedScan extends Scan {
  /** The last call of `next`, if it had to wait. */
  #last

  next() {
    const last = this.#last
    this.#last = undefined
    if (last?.isMissed) {
      const again = (result) => (last.isMissed ? result : super.next())
      return (this.#last = ReadPromise.resolve(chain(last, again, () => super.next())))
    }
    if (this.isReady) return super.next()
    return (this.#last = ReadPromise.resolve(super.next()))
  }

  return(value) {
    this.#last = undefined
    return super.return(value)
  }

  throw(error) {
    this.#last = undefined
    return super.throw(error)
  }
}

module.exports = { ReadPromise, RacedScan }
