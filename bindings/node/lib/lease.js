'use strict'
// Leases, locks and elections.

const { op, Arguments } = require('./wire')
const { start, now, Held } = require('./calls')
const { Check } = require('./batch')
const { FerriteError } = require('./errors')
const { signalOf } = require('./options')

const none = new Arguments()
/** The handles of the leases that were not released yet. The garbage collector must not free a lock that the program relies on. */
const unreleased = new Set()

const LOSS_HINT = 'another holder may have run at the same time: check the work that was not guarded'
const loss = (key) => new FerriteError('lease_lost', 'the lease was lost', LOSS_HINT, false, key)

/** A lock that was acquired. A thread of the library renews it until it is released or lost. */
class Lease {
  #held
  #key
  #record
  #controller
  /** The result of the release, once that has started. */
  #released

  constructor({ handle, token, key, record }) {
    this.token = token
    this.#held = new Held(handle)
    this.#key = key
    this.#record = record
    unreleased.add(this.#held)
  }

  /** Returns the arguments of a transaction's `guard`. */
  static argumentsOf(lease) {
    if (!(lease instanceof Lease)) throw new TypeError('expected the lease that `lock` has returned')
    return new Arguments().bytes(lease.#key).bytes(lease.#record)
  }

  /** The library ignores an abort that follows the acquisition, although the program has not received the lease yet. */
  static unlessAborted(lease, signal) {
    if (!signal?.aborted) return lease
    void lease.#wasHeld()
    throw signal.reason
  }

  /** Calls `work`, and then releases the lease. */
  static async during(lease, work) {
    let result, wasHeld
    try {
      result = await work(lease)
    } finally {
      wasHeld = await lease.#wasHeld()
    }
    if (!wasHeld) throw loss(lease.#key)
    return result
  }

  get isHeld() {
    return this.#released === undefined && now(this.#held.handle, op.isHeld, none)
  }

  get signal() {
    if (this.#controller === undefined) {
      this.#controller = new AbortController()
      const abort = (isLost) => this.#controller.abort(isLost ? loss(this.#key) : undefined)
      if (this.isHeld) this.lost().then(abort)
      else abort(this.#released === undefined)
    }
    return this.#controller.signal
  }

  guard() {
    return Check.value(this.#key, this.#record)
  }

  async lost(...rest) {
    const signal = signalOf(rest)
    return this.#released === undefined ? start(this.#held.handle, op.lost, none, signal) : !(await this.#wasHeld())
  }

  release() {
    if (this.#released === undefined) {
      this.#released = start(this.#held.handle, op.release, none)
      unreleased.delete(this.#held)
      this.#held.close()
    }
    return this.#released
  }

  /** A release can fail only if the lease was still held. */
  #wasHeld() {
    return this.release().catch(() => true)
  }
}

module.exports = { Lease }
