'use strict'
// Encodes arguments and decodes results in the format of bindings/core/src/packed/codec.rs. Numbers are little-endian.

// Unlike `instanceof`, this recognizes a Buffer in the sandbox of a test runner.
const { isUint8Array } = require('node:util').types

const op = {
  rawConnect: 1, withDeadline: 3, get: 4, put: 5, delete: 6, batchGet: 7, batchPut: 8, batchDelete: 9, deleteRange: 10,
  compareAndSwap: 11, ttl: 12, checksum: 13, scan: 14, next: 15, begin: 16, timestamp: 17, snapshot: 18,
  getForUpdate: 21, batchGetForUpdate: 22, insert: 23, lockKeys: 24, savepoint: 25, rollbackTo: 26, commit: 27, rollback: 28, metrics: 29,
  withReplicaReads: 30, startTs: 31, watch: 32, nextBatch: 33, close: 34, run: 37,
  commitAttempt: 38, abortAttempt: 39, outcome: 40, apply: 41, putExpiring: 42, getEntry: 43, batchGetEntries: 44,
  scanEntries: 45, lock: 48, holder: 49, guard: 50, isHeld: 51, lost: 52, release: 53,
  open: 54, failWrite: 55, failInFlight: 56, staleSnapshot: 57, staleTime: 58, tryApply: 59,
}

const changeKinds = ['put', 'delete', 'delete_range', 'ingest']
const outcomeStates = ['committed', 'rolled_back', 'too_old']

const HIGH = 2 ** 32

/** Writes an integer below 2^53 as 64 bits. It avoids a BigInt, which would cost more than the rest of the call. */
function writeNumber(buffer, value, at) {
  at = buffer.writeUInt32LE(value % HIGH, at)
  return buffer.writeUInt32LE(Math.floor(value / HIGH), at)
}

const readNumber = (buffer, at) => buffer.readUInt32LE(at) + HIGH * buffer.readUInt32LE(at + 4)

/** Accepts a Uint8Array, which includes a Buffer, or a string, which is encoded as UTF-8. */
function bytes(value) {
  if (isUint8Array(value)) return value
  if (typeof value === 'string') {
    // UTF-8 would replace it, and so give different strings the same key.
    if (!value.isWellFormed()) throw new RangeError('a string has an unpaired surrogate')
    return Buffer.from(value)
  }
  throw new TypeError(`expected a Buffer, a Uint8Array or a string, not ${typeof value}`)
}

/** Accepts a signed 64-bit integer, and returns it as a BigInt. */
function int64(value) {
  const number = Number.isSafeInteger(value) ? BigInt(value) : value
  if (typeof number === 'bigint' && BigInt.asIntN(64, number) === number) return number
  throw new RangeError(`expected an exact integer, or a BigInt from -2^63 to 2^63 - 1, not ${value}`)
}

/** Returns the items of an iterable. Rejects a string or a Buffer, which would be split into characters or bytes. */
function several(items, what) {
  if (typeof items !== 'object' || items?.[Symbol.iterator] === undefined || isUint8Array(items)) {
    throw new TypeError(`expected ${what} in an array or another iterable, not ${isUint8Array(items) ? 'bytes' : typeof items}`)
  }
  return Array.from(items)
}

/** Collects arguments, so that their total size is known before they are copied. */
class Arguments {
  constructor() {
    this.parts = []
    this.size = 0
  }

  add(part, size) {
    this.parts.push(part)
    this.size += size
    return this
  }

  append(other) {
    for (const part of other.parts) this.parts.push(part)
    this.size += other.size
    return this
  }

  bytes(value) {
    const part = bytes(value)
    return this.add(part, 4 + part.length)
  }

  optional(value) {
    return value === undefined || value === null ? this.byte(0) : this.byte(1).bytes(value)
  }

  byte(value) {
    return this.add(value, 1)
  }

  u64(value) {
    if (typeof value === 'bigint' && BigInt.asUintN(64, value) === value) return this.add(value, 8)
    if (Number.isSafeInteger(value) && value >= 0) return this.add({ u64: value }, 8)
    throw new RangeError(`expected an exact integer from 0 to 2^53 - 1, or a BigInt below 2^64, not ${value}`)
  }

  i64(value) {
    return this.add(BigInt.asUintN(64, int64(value)), 8)
  }

  /** Adds a result of `expiryOf`. */
  expiry(expiry) {
    return this.byte(expiry?.kind ?? 0).u64(expiry?.number ?? 0)
  }

  /** Adds a 32-bit number, such as a count of items. */
  u32(value) {
    return this.add({ u32: value }, 4)
  }

  keys(keys) {
    const list = several(keys, 'keys')
    this.u32(list.length)
    for (const key of list) this.bytes(key)
    return this
  }

  pairs(pairs) {
    const list = several(pairs, 'pairs')
    this.u32(list.length)
    for (const pair of list) {
      const [key, value] = Array.isArray(pair) ? pair : several(pair, 'a key and its value')
      this.bytes(key).bytes(value)
    }
    return this
  }

  range(start, end) {
    return this.bytes(start ?? '').bytes(end ?? '')
  }

  pack() {
    const packed = Buffer.allocUnsafe(this.size)
    this.write(packed, 0)
    return packed
  }

  /** Writes the arguments at offset `at`, and returns the offset after them. */
  write(to, at) {
    for (const part of this.parts) {
      if (isUint8Array(part)) {
        at = to.writeUInt32LE(part.length, at)
        to.set(part, at)
        at += part.length
      } else if (typeof part === 'number') {
        at = to.writeUInt8(part, at)
      } else if (typeof part === 'bigint') {
        at = to.writeBigUInt64LE(part, at)
      } else if (part.u64 !== undefined) {
        at = writeNumber(to, part.u64, at)
      } else {
        at = to.writeUInt32LE(part.u32, at)
      }
    }
    return at
  }
}

/** Reads one frame, whose length and ID have already been read. */
class Frame {
  constructor(buffer, at) {
    this.buffer = buffer
    this.at = at
  }

  byte() {
    return this.buffer[this.at++]
  }

  u32() {
    this.at += 4
    return this.buffer.readUInt32LE(this.at - 4)
  }

  u64() {
    this.at += 8
    return this.buffer.readBigUInt64LE(this.at - 8)
  }

  i64() {
    return BigInt.asIntN(64, this.u64())
  }

  /** Returns a copy, because a view would keep the whole buffer alive and change when the buffer is reused. */
  bytes() {
    const length = this.u32()
    this.at += length
    return Buffer.from(this.buffer.subarray(this.at - length, this.at))
  }

  optional() {
    return this.byte() ? this.bytes() : undefined
  }

  text() {
    const length = this.u32()
    this.at += length
    return this.buffer.toString('utf8', this.at - length, this.at)
  }

  change() {
    const change = { kind: changeKinds[this.byte()], key: this.bytes(), endKey: this.bytes(), value: this.bytes(), oldValue: this.optional() }
    return { ...change, commitTs: this.u64(), startTs: this.u64(), expiresAtMs: this.expiry(), isExpiry: this.byte() === 1 }
  }

  expiry() {
    return Number(this.u64()) || undefined
  }

  checkpoint() {
    return { checkpoint: this.optional()?.toString(), checkpointTs: this.u64() }
  }

  failedCheck() {
    return { failedCheck: this.u32(), current: this.entries()[0] }
  }

  list(item) {
    return Array.from({ length: this.u32() }, item)
  }

  entries() {
    return this.list(() => ({ key: this.bytes(), value: this.bytes(), commitTs: this.u64(), expiresAtMs: this.expiry() }))
  }

  applied() {
    if (this.byte() === 0) return { committed: false, ...this.failedCheck() }
    return { committed: true, commitTs: this.u64(), counters: this.list(() => this.i64()) }
  }

  outcome() {
    const state = outcomeStates[this.byte()]
    const commitTs = this.u64()
    return state === 'committed' ? { state, commitTs } : { state }
  }

  /** Decodes the result of a successful call. */
  reply() {
    switch (this.byte()) {
      case 0:
        return undefined
      case 1:
        return this.optional()
      case 2: {
        const pairs = new Array(this.u32())
        for (let index = 0; index < pairs.length; index++) pairs[index] = [this.bytes(), this.bytes()]
        return pairs
      }
      case 3:
        return { done: this.byte() === 1, previous: this.optional() }
      case 4: {
        const kind = this.byte()
        const seconds = Number(this.u64())
        return kind === 0 ? undefined : kind === 1 ? Infinity : seconds
      }
      case 5:
        return { crc64Xor: this.u64(), pairs: Number(this.u64()), bytes: Number(this.u64()) }
      case 6: {
        const there = this.byte()
        const number = this.u64()
        return there ? number : undefined
      }
      case 7:
        return { handle: Number(this.u64()) }
      case 8:
        return { handle: Number(this.u64()), ...this.checkpoint() }
      case 9:
        return { ...this.checkpoint(), snapshot: this.byte() === 1, changes: this.list(() => this.change()) }
      case 10:
        return this.entries()
      case 11:
        return this.applied()
      case 12:
        return this.outcome()
      case 13:
        return this.byte() === 1
      case 14:
        return { handle: Number(this.u64()), token: this.u64(), key: this.bytes(), record: this.bytes() }
      default:
        throw new Error('unknown response type: check that the extension and the package have the same version')
    }
  }
}

module.exports = { op, bytes, int64, several, Arguments, Frame, readNumber, writeNumber }
