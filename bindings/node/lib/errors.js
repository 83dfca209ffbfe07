'use strict'

/** A call failed. `kind` is the same in every language, and `hint` is advice on how to handle the error. */
class FerriteError extends Error {
  constructor(kind, message, hint, retryable, key) {
    super(`${message} (hint: ${hint})`)
    this.name = 'FerriteError'
    this.kind = kind
    this.code = `FERRITE_${kind.toUpperCase()}`
    this.hint = hint
    this.retryable = retryable
    this.key = key
  }
}

/** The error kinds, indexed by status. */
const kinds = [
  'ok', 'retryable', 'deadline', 'conflict', 'locked', 'deadlock', 'aborted', 'exists', 'undetermined', 'not_found', 'configuration', 'refused',
  'cancelled', 'closed', 'internal', 'too_old',
]

/** Decodes the error in the frame of a failed call. */
function failure(status, frame) {
  const message = frame.text()
  const hint = frame.text()
  const retryable = frame.byte() === 1
  return new FerriteError(kinds[status] ?? 'internal', message, hint, retryable, frame.optional())
}

module.exports = { FerriteError, failure }
