'use strict'
// Starts calls and settles their promises. All queued results are fetched at once. Calls that are started in the same turn of the
// event loop are submitted together.

const { setInterval } = require('node:timers')
const { Library } = require('../ferrite.node')
const { Frame, readNumber, writeNumber } = require('./wire')
const { failure } = require('./errors')

/** The calls in flight, by ID. */
const calls = new Map()
/** Their number, by the handle that they act on. The reads of a scan count for its source. */
const counts = new Map()
let last = 0
/** Keeps the process alive while calls are in flight, which the extension does not do. */
const alive = setInterval(() => {}, 1 << 30).unref()

/** The reusable buffer for results. Larger results get a buffer of their own. */
const page = Buffer.allocUnsafeSlow(1 << 16)

function settle() {
  const length = native.takeInto(page)
  if (length <= page.length) finish(page, length)
  else finish(native.take())
}

/** Settles the promise of each call in a buffer of frames. */
function finish(ends, end = ends.length) {
  let at = 0
  while (at < end) {
    const length = ends.readUInt32LE(at)
    const id = readNumber(ends, at + 4)
    const frame = new Frame(ends, at + 12)
    at += 4 + length
    const call = calls.get(id)
    if (call === undefined) continue
    calls.delete(id)
    count(call.owner, -1)
    const status = frame.byte()
    if (status === 0) call.resolve(frame.reply())
    else call.reject(failure(status, frame))
  }
  if (calls.size === 0) alive.unref()
}

const native = new Library(settle)

/** The operations of this turn, encoded for bindings/core/src/packed. One that does not fit is submitted alone. */
const together = Buffer.allocUnsafe(1 << 16)
let length = 0
/** The handles of those operations. */
const batched = new Set()

/** Submits the batched operations. */
function handOver() {
  if (length === 0) return
  native.submitAll(together, length)
  length = 0
  batched.clear()
}

/** Adds an operation to the batch that is submitted at the end of this turn. */
function gather(handle, operation, id, args) {
  const size = 21 + args.size
  if (size > together.length - length) handOver()
  if (size > together.length) return submit(handle, operation, id, args)
  if (length === 0) process.nextTick(handOver)
  let at = writeNumber(together, handle, length)
  at = together.writeUInt8(operation, at)
  at = writeNumber(together, id, at)
  at = together.writeUInt32LE(args.size, at)
  length = args.write(together, at)
  batched.add(handle)
}

/**
 * Starts an operation and returns a promise of its result. Aborting the signal cancels the request, and rejects the promise with
 * the signal's reason.
 */
function start(handle, operation, args, signal) {
  return promise(gather, handle, operation, args, signal, handle)
}

/** Like `start`, but submits the operation now. Use it for operations that usually complete without waiting. */
function quick(handle, operation, args, signal, owner = handle) {
  return promise(submit, handle, operation, args, signal, owner)
}

/** Runs an operation that never waits, and returns its result or throws its error. */
function now(handle, operation, args) {
  const frame = new Frame(submit(handle, operation, 0, args), 12)
  const status = frame.byte()
  if (status !== 0) throw failure(status, frame)
  return frame.reply()
}

function submit(handle, operation, id, args) {
  // A transaction's calls must reach the library in the order in which they were started.
  if (batched.has(handle)) handOver()
  return native.submit(handle, operation, id, args.pack())
}

function promise(begin, handle, operation, args, signal, owner) {
  if (signal?.aborted) return Promise.reject(signal.reason)
  const id = ++last
  return new Promise((resolve, reject) => {
    const call = { owner, resolve, reject }
    if (signal !== undefined && signal !== null) {
      const abort = () => {
        handOver()
        native.cancel(id)
      }
      signal.addEventListener('abort', abort, { once: true })
      call.resolve = (answer) => {
        signal.removeEventListener('abort', abort)
        resolve(answer)
      }
      call.reject = (error) => {
        signal.removeEventListener('abort', abort)
        reject(error.kind === 'cancelled' && signal.aborted ? signal.reason : error)
      }
    }
    calls.set(id, call)
    count(owner, 1)
    try {
      const ended = begin(handle, operation, id, args)
      if (ended) finish(ended)
      else if (calls.size === 1) alive.ref()
    } catch (error) {
      calls.delete(id)
      count(owner, -1)
      reject(error)
    }
  })
}

function count(owner, change) {
  const total = (counts.get(owner) ?? 0) + change
  if (total === 0) counts.delete(owner)
  else counts.set(owner, total)
}

/** Returns whether a handle has a call in flight. */
const isBusy = (handle) => counts.has(handle)

/** Frees the handle of an object that is garbage collected without having been closed. */
const handles = new FinalizationRegistry((handle) => native.free(handle))

/** The owner of a native handle. */
class Held {
  #handle

  constructor(handle) {
    this.#handle = handle
    handles.register(this, handle, this)
  }

  get handle() {
    return this.#handle
  }

  /** Frees the handle. Later calls fail with the kind `closed`. An unfinished transaction is rolled back. */
  close() {
    if (this.#handle === 0) return
    handles.unregister(this)
    // Calls that were already started must continue.
    handOver()
    native.free(this.#handle)
    this.#handle = 0
  }
}

/** Returns the number of live handles, for leak tests. */
const held = () => Number(native.handles())

module.exports = { start, quick, now, isBusy, Held, held }
