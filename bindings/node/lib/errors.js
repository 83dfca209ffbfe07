'use strict'

/** A call failed. `kind` is the same in every language, and `hint` is advice on how to handle the error. */
class FerriteError extends Error {
  constructor(kind, message, hint, retryable, key, token, reason) {
    super(`${message} (hint: ${hint})`)
    this.name = 'FerriteError'
    this.kind = kind
    this.code = `FERRITE_${kind.toUpperCase()}`
    this.hint = hint
    this.retryable = retryable
    this.key = key
    this.token = token
    this.reason = reason
  }
}

/** The transaction lost a race against another. It keeps the `name` of its base class, which released programs compare. */
class ConflictError extends FerriteError {}

/** A check of `applyOrThrow` failed. */
class CheckFailedError extends FerriteError {
  constructor({ failedCheck, current }) {
    super('check_failed', `check ${failedCheck} of the batch failed`, 'nothing was changed: `current` is what the key holds', false)
    this.name = 'CheckFailedError'
    this.failedCheck = failedCheck
    this.current = current
  }
}

/** The error kinds, indexed by status. */
const kinds = [
  'ok', 'retryable', 'deadline', 'conflict', 'locked', 'deadlock', 'aborted', 'exists', 'undetermined', 'not_found', 'configuration', 'refused',
  'cancelled', 'closed', 'internal', 'too_old', 'lease_lost',
]

/** For the error of each rejected write that the program has not seen: its transaction's handle, and its number there. */
const receipts = new WeakMap()

/** Decodes the error in the frame of a failed call on `handle`. */
function failure(status, frame, handle) {
  const message = frame.text()
  const hint = frame.text()
  const retryable = frame.byte() === 1
  const key = frame.optional()
  const number = frame.u64()
  const token = frame.optional()?.toString()
  const reason = frame.optional()?.toString()
  const Type = reason === 'conflict' ? ConflictError : FerriteError
  const error = new Type(kinds[status] ?? 'internal', message, hint, retryable, key, token, reason)
  if (number !== 0n) receipts.set(error, { handle, number })
  return error
}

module.exports = { FerriteError, ConflictError, CheckFailedError, failure, receipts }
