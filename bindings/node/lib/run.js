'use strict'
// The loop of `run`. The library decides whether to retry: the end of an attempt returns the next one, if there is one.

const { AsyncLocalStorage } = require('node:async_hooks')
const { op, Arguments } = require('./wire')
const { start, quick } = require('./calls')
const { text } = require('./options')
const { Transaction } = require('./transaction')

const none = new Arguments()
/** The call of a run's function from which the current work has started. That work can outlive it. */
const functions = new AsyncLocalStorage()

/** Returns the arguments of `begin` or `run`. */
function transactionArguments(options) {
  const given = { ...options }
  if (options.lockWait === 0) given.lockWait = 'no'
  if (options.lockAfter === Infinity) given.lockAfter = 'never'
  return new Arguments().bytes(text(given))
}

/** Calls `work` until an attempt commits. */
async function run(client, decoder, work, options) {
  const args = transactionArguments(options).byte(functions.getStore()?.isRunning ? 1 : 0)
  let step = { next: await quick(client.handle, op.run, args, options.signal) }
  while (step.next !== undefined) {
    // A later attempt may already hold locks, so it must be closed even if the signal was aborted meanwhile.
    const txn = new Transaction(step.next, decoder)
    step = await attempt(txn, work, options.signal).finally(() => txn.close())
  }
  return step.result
}

/** Returns `{ result }` if the attempt has committed, or `{ next }` with the handle of the next one. */
async function attempt(txn, work, signal) {
  const call = { isRunning: true }
  let result
  try {
    signal?.throwIfAborted()
    result = await functions.run(call, work, txn)
    call.isRunning = false
  } catch (error) {
    call.isRunning = false
    // This fails only if the signal was aborted or the function has closed the transaction.
    const next = await start(txn.handle, op.abortAttempt, none, signal).catch(() => signal?.throwIfAborted())
    if (next === undefined) throw error
    return { next }
  }
  const reply = await Transaction.commit(txn, op.commitAttempt, signal)
  return reply?.handle === undefined ? { result } : { next: reply }
}

module.exports = { run, transactionArguments }
