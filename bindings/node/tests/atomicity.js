'use strict'
// The Node program of the atomicity test; see bindings/conformance/src/atomicity/mod.rs.

const readline = require('node:readline')
const { setTimeout: sleep } = require('node:timers/promises')
const { open, FerriteError } = require('..')

// Many services only log unhandled rejections, and continue.
process.on('unhandledRejection', (error) => {
  if (!(error instanceof FerriteError)) throw error
})

async function outcomeOf(call) {
  try {
    await call
    return 'ok'
  } catch (error) {
    if (error instanceof FerriteError) return error.kind
    if (error.name === 'AbortError' || error.name === 'TimeoutError') return 'cancelled'
    throw error
  }
}

/** Performs a step that the program waits for, and returns its outcome. */
async function perform(idiom, pause, start) {
  if (idiom === 'interrupt') return outcomeOf(start({ signal: AbortSignal.abort() }))
  if (idiom === 'timeout') return outcomeOf(start({ signal: AbortSignal.timeout(pause) }))
  const controller = new AbortController()
  const outcome = outcomeOf(start({ signal: controller.signal }))
  if (idiom === 'wait') await outcome
  if (pause > 0) await sleep(pause)
  controller.abort()
  return outcome
}

async function transact(txns, request) {
  const [id, , ...parts] = request.split(' ')
  const line = Object.fromEntries(parts.map((part) => part.split('=')))
  const txn = await txns.begin({ pessimistic: line.pessimistic === '1', lockWait: Number(line.lock_wait), deadline: Number(line.deadline) })
  const outcomes = []
  const unjoined = []
  let savepoint
  for (const [at, step] of line.steps.split(',').entries()) {
    const [idiom, operation, key, value, pause] = step.split(':')
    const start = {
      put: (options) => txn.put(key, value, options),
      insert: (options) => txn.insert(key, value, options),
      lock: (options) => txn.getForUpdate(key, options),
      savepoint: async () => (savepoint = await txn.savepoint()),
      undo: () => txn.rollbackTo(savepoint),
      join: () => Promise.all(unjoined.map(async ([earlier, call]) => (outcomes[earlier] = await outcomeOf(call)))),
      commit: (options) => txn.commit(options),
    }[operation]
    outcomes[at] = '-'
    if (idiom === 'together') {
      unjoined.push([at, start()])
    } else if (idiom === 'ignore') {
      // None of these stages handles an error.
      start().then(() => {}).finally(() => {})
      if (pause > 0) await sleep(Number(pause))
    } else {
      outcomes[at] = await perform(idiom, Number(pause), start)
    }
  }
  txn.close()
  console.log(`${id} ok outcomes=${outcomes}`)
}

// Late handlers are intended here, and need no warning.
process.on('rejectionHandled', () => {})

open(process.argv[2], { keyspace: 'DEFAULT', deadline: 60_000 }).then((txns) => {
  readline.createInterface({ input: process.stdin }).on('line', (request) => transact(txns, request))
})
