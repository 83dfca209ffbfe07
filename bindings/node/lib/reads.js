'use strict'

const { observe, combinator, chain } = require('./combinators')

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

module.exports = { ReadPromise }
