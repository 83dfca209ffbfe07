'use strict'
// Notices when a promise is passed to `Promise.race`, `Promise.any` or `Promise.all`, which can discard its result or its error.
//
// They and `await` all read the promise's `constructor`, and then pass it handlers that look alike. Only the caller of that read
// tells them apart. If the stack is not available, a combinator counts as an `await`.

const NAMES = ['race', 'any', 'all']

/** The combinator that has read a `constructor`, and calls `then` next. */
let pending
let isChaining = false
/** The observed promises whose `constructor` was read, as every `await`, handler and combinator does. */
const awaited = new WeakSet()

/** Returns the name of the combinator that called `callee`, if one did. */
function callerOf(callee) {
  const { prepareStackTrace, stackTraceLimit } = Error
  const site = {}
  // These fail if `Error` is frozen.
  Reflect.set(Error, 'prepareStackTrace', (_, frames) => frames)
  Reflect.set(Error, 'stackTraceLimit', 2)
  Error.captureStackTrace(site, callee)
  const frames = Array.isArray(site.stack) ? site.stack : []
  Reflect.set(Error, 'prepareStackTrace', prepareStackTrace)
  Reflect.set(Error, 'stackTraceLimit', stackTraceLimit)
  const builtIn = (frame) => (frame === undefined || frame.getFileName() || frame.isAsync() ? undefined : frame.getFunctionName())
  const name = builtIn(frames[builtIn(frames[0]) === 'resolve' ? 1 : 0])
  return NAMES.includes(name) ? name : undefined
}

/** Makes the `then` of a subclass of `Promise` able to call `combinator`. Promises with `isPlain` skip the cost of that. */
function observe(Type) {
  function get() {
    if (!this.isPlain) awaited.add(this)
    pending = isChaining || this.isPlain ? undefined : callerOf(get)
    // For its own class, a combinator calls `then` at once, instead of wrapping the promise.
    return pending === undefined ? Type : Promise
  }
  Object.defineProperty(Type.prototype, 'constructor', { get })
}

/** Returns the name of the combinator that is calling `then`, if one is. */
function combinator() {
  const name = pending
  pending = undefined
  return name
}

/** Calls the built-in `then`. */
function chain(promise, onFulfilled, onRejected) {
  isChaining = true
  try {
    return Promise.prototype.then.call(promise, onFulfilled, onRejected)
  } finally {
    isChaining = false
  }
}

module.exports = { observe, combinator, chain, awaited }
