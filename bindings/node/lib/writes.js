'use strict'
// Starts the writes of a transaction. Its commit fails unless the program has seen every rejection, such as `exists` or `locked`.

const { op, Arguments } = require('./wire')
const { now, holdBack, overtake } = require('./calls')
const { observe, combinator, chain } = require('./combinators')
const { receipts } = require('./errors')

/** The errors that were acknowledged in this turn, and the handles of their transactions. */
const recent = new Map()

/** Fails the commit if `error` was received, but only to be thrown on. It does so by abandoning a lock of no keys. */
function onUnhandled(error) {
  if (recent.has(error)) overtake(recent.get(error), op.abandon, new Arguments().byte(op.lockKeys).keys([]))
}

/** Listens for `error` to go unhandled in this turn, as it does after `forEach(async ...)`. A commit waits for that. */
function follow(error, handle) {
  if (recent.size === 0) {
    // The first listener for unhandled rejections would stop Node from raising them.
    const event = process.listenerCount('unhandledRejection') > 0 ? 'unhandledRejection' : 'uncaughtExceptionMonitor'
    process.prependListener(event, onUnhandled)
    holdBack(() => {
      process.off(event, onUnhandled)
      recent.clear()
    })
  }
  recent.set(error, handle)
}

/** Records that the program has received `error`, so that its transaction can commit without the rejected write. */
function acknowledge(error) {
  const receipt = receipts.get(error)
  if (receipt === undefined) return
  receipts.delete(error)
  follow(error, receipt.handle)
  // The transaction may have been closed, and then there is nothing to record.
  quietly(receipt.handle, op.acknowledge, new Arguments().u64(receipt.number))
}

/** Acknowledges `error` when the program reads its kind. */
function acknowledgeOnRead(error) {
  if (!receipts.has(error) || Object.getOwnPropertyDescriptor(error, 'kind').get !== undefined) return
  const { kind } = error
  const set = (value) => Object.defineProperty(error, 'kind', { value, writable: true })
  const get = () => {
    acknowledge(error)
    return set(kind).kind
  }
  Object.defineProperty(error, 'kind', { get, set })
}

function quietly(handle, operation, args) {
  try {
    now(handle, operation, args)
  } catch (error) {
    if (error?.kind !== 'closed') throw error
  }
}

/** The promise of a write, or one that is derived from it. It notices when a handler or an `await` receives its error. */
class WritePromise extends Promise {
  #isPlain

  constructor(executor) {
    let hasSucceeded = false
    super((resolve, reject) => {
      const succeed = (value) => {
        hasSucceeded = !(value instanceof Promise)
        resolve(value)
      }
      executor(succeed, reject)
    })
    this.#isPlain = hasSucceeded
  }

  /** Whether the write succeeded at once, as most do. */
  get isPlain() {
    return #isPlain in this && this.#isPlain
  }

  then(onFulfilled, onRejected) {
    // A combinator reports at most one error, and none after it has settled.
    const receive = combinator() === undefined ? acknowledge : acknowledgeOnRead
    if (typeof onRejected !== 'function') return chain(this, onFulfilled)
    return chain(this, onFulfilled, (error) => {
      receive(error)
      return onRejected(error)
    })
  }

  /** Unlike the inherited method, this does not count as handling the error. */
  finally(action) {
    return WritePromise.resolve(new Promise((resolve, reject) => chain(this, resolve, reject)).finally(action))
  }
}

observe(WritePromise)

/** Starts a write with `begin`, which is `start` or `quick`. If the signal is already aborted, the write counts as lost. */
function write(begin, handle, operation, args, signal) {
  if (signal?.aborted) quietly(handle, op.abandon, new Arguments().byte(operation).append(args))
  return begin(handle, operation, args, signal, WritePromise)
}

module.exports = { write }
