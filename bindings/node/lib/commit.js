'use strict'
// Starts a commit, which fails if work that the program has not awaited could still write, as after `forEach(async ...)`.
//
// The library holds the commit back until the earlier calls have completed and their continuations have run. It fails the commit
// if one of them makes another call.

const { op, Arguments } = require('./wire')
const { start, post, inFlight } = require('./calls')

const READS = new Set([op.get, op.getEntry, op.batchGet, op.getForUpdate, op.batchGetForUpdate, op.next])
const none = new Arguments()

/**
 * `hasReturned` means that the function which owns the transaction has returned. A read that is still in flight then belongs to
 * unfinished work, however long that takes to make its next call.
 */
function commit(handle, operation, signal, hasReturned) {
  if (signal?.aborted) return Promise.reject(signal.reason)
  const earlier = inFlight(handle).filter((call) => call.operation !== op.commit)
  const isUnfinished = hasReturned && earlier.some((call) => READS.has(call.operation) && !call.signal?.aborted)
  post(handle, op.hold, new Arguments().byte(isUnfinished ? 1 : 0))
  const ended = earlier.map((call) => new Promise((resolve) => (call.onEnd = resolve)))
  // A tick that a microtask schedules runs after all other microtasks.
  Promise.all(ended).then(() => process.nextTick(post, handle, op.resume, none))
  return start(handle, operation, none, signal)
}

module.exports = { commit }
