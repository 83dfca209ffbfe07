'use strict'
// The loop of `run`. The library decides whether to retry: the end of an attempt returns the next one, if there is one.

const { op, Arguments } = require('./wire')
const { start, quick } = require('./calls')
const { text } = require('./options')

const none = new Arguments()

/** Returns the arguments of `begin` or `run`. */
function transactionArguments(options) {
  const given = { ...options }
  if (options.lockWait === 0) given.lockWait = 'no'
  if (options.lockAfter === Infinity) given.lockAfter = 'never'
  return new Arguments().bytes(text(given))
}

/** Calls `work` until an attempt commits. `create` makes a transaction from a reply, and `commit` starts its `commitAttempt`. */
async function run(client, work, options, { create, commit }) {
  let step = { next: await quick(client.handle, op.run, transactionArguments(options), options.signal) }
  while (step.next !== undefined) {
    // A later attempt may already hold locks, so it must be closed even if the signal was aborted meanwhile.
    const txn = create(step.next)
    step = await attempt(txn, work, options.signal, commit).finally(() => txn.close())
  }
  return step.result
}

/** Returns `{ result }` if the attempt has committed, or `{ next }` with the handle of the next one. */
async function attempt(txn, work, signal, commit) {
  let result
  try {
    signal?.throwIfAborted()
    result = await work(txn)
  } catch (error) {
    // This fails only if the signal was aborted or the function has closed the transaction.
    const next = await start(txn.handle, op.abortAttempt, none, signal).catch(() => signal?.throwIfAborted())
    if (next === undefined) throw error
    return { next }
  }
  const reply = await commit(txn, signal)
  return reply?.handle === undefined ? { result } : { next: reply }
}

module.exports = { run, transactionArguments }
