'use strict'
// Starts the writes of a transaction. Its commit fails unless the program has seen every rejection, such as `exists` or `locked`.

const { op, Arguments } = require('./wire')
const { now } = require('./calls')
const { receipts } = require('./errors')

/** Records that the program has received `error`, so that its transaction can commit without the rejected write. */
function acknowledge(error) {
  const receipt = receipts.get(error)
  if (receipt === undefined) return
  receipts.delete(error)
  // The transaction may have been closed, and then there is nothing to record.
  quietly(receipt.handle, op.acknowledge, new Arguments().u64(receipt.number))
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
  then(onFulfilled, onRejected) {
    if (typeof onRejected !== 'function') return super.then(onFulfilled)
    return super.then(onFulfilled, (error) => {
      acknowledge(error)
      return onRejected(error)
    })
  }

  /** Unlike the inherited method, this does not count as handling the error. */
  finally(action) {
    return WritePromise.resolve(new Promise((resolve, reject) => super.then(resolve, reject)).finally(action))
  }
}

/** Starts a write with `begin`, which is `start` or `quick`. If the signal is already aborted, the write counts as lost. */
function write(begin, handle, operation, args, signal) {
  if (signal?.aborted) quietly(handle, op.abandon, new Arguments().byte(operation).append(args))
  return begin(handle, operation, args, signal, WritePromise)
}

module.exports = { write }
