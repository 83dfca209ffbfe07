'use strict'
// Starts a commit, which fails if work that the program has not awaited could still write, as after `forEach(async ...)`.
//
// The library holds the commit back until the earlier calls have completed and their continuations have run. It fails the commit
// if one of them makes another call.

const { op, Arguments } = require('./wire')
const { start, post, inFlight } = require('./calls')
const { awaited } = require('./combinators')

const GETS = new Set([op.get, op.getEntry, op.batchGet, op.getForUpdate, op.batchGetForUpdate])
const none = new Arguments()

/** The promise of a get. It notices whether anything waits for it, and is otherwise a plain promise. */
class GetPromise extends Promise {}

Object.defineProperty(GetPromise.prototype, 'constructor', {
  get() {
    awaited.add(this)
    return Promise
  },
})

/** Resolves to the only entry of a reply, without a handler that would count as waiting. */
class EntryPromise extends GetPromise {
  constructor(executor) {
    super((resolve, reject) => executor(([entry]) => resolve(entry), reject))
  }
}

delete EntryPromise.prototype.constructor

function isAwaitedRead({ operation, signal, result }) {
  return !signal?.aborted && (operation === op.next || (GETS.has(operation) && awaited.has(result)))
}

/**
 * `hasReturned` means that the function which owns the transaction has returned. A read that is still awaited then belongs to
 * unfinished work, however long that takes to make its next call.
 */
function commit(handle, operation, signal, hasReturned) {
  if (signal?.aborted) return Promise.reject(signal.reason)
  const earlier = inFlight(handle).filter((call) => call.operation !== op.commit)
  const isUnfinished = hasReturned && earlier.some(isAwaitedRead)
  post(handle, op.hold, new Arguments().byte(isUnfinished ? 1 : 0))
  const ended = earlier.map((call) => new Promise((resolve) => (call.onEnd = resolve)))
  // A tick that a microtask schedules runs after all other microtasks.
  Promise.all(ended).then(() => process.nextTick(post, handle, op.resume, none))
  return start(handle, operation, none, signal)
}

module.exports = { commit, GetPromise, EntryPromise }
