'use strict'

/** A call failed. `kind` is the same in every language, and `hint` is advice on how to handle the error. */
class FerriteError extends Error {
  constructor(kind, message, hint, retryable, key, token, reason) {
    super(`${message} (hint: ${hint})`)
    this.name = new.target.name
    this.kind = kind
    this.code = `FERRITE_${kind.toUpperCase()}`
    this.hint = hint
    this.retryable = retryable
    this.key = key
    this.token = token
    this.reason = reason
  }
}

/** The transaction lost a race against another. */
class ConflictError extends FerriteError {}

/** A check of `apply` failed. It also has `failedCheck` and `current`. */
class CheckFailedError extends FerriteError {}

/** The error kinds, indexed by status. */
const kinds = [
  'ok', 'retryable', 'deadline', 'conflict', 'locked', 'deadlock', 'aborted', 'exists', 'undetermined', 'not_found', 'configuration', 'refused',
  'cancelled', 'closed', 'internal', 'too_old', 'lease_lost', 'check_failed',
]

const types = { conflict: ConflictError, check_failed: CheckFailedError }

/** Decodes the error in the frame of a failed call. */
function failure(status, frame) {
  const message = frame.text()
  const hint = frame.text()
  const retryable = frame.byte() === 1
  const key = frame.optional()
  const token = frame.optional()?.toString()
  const reason = frame.optional()?.toString()
  const kind = kinds[status] ?? 'internal'
  const error = new (types[kind] ?? FerriteError)(kind, message, hint, retryable, key, token, reason)
  return kind === 'check_failed' ? Object.assign(error, frame.failedCheck()) : error
}

module.exports = { FerriteError, ConflictError, CheckFailedError, failure }
