'use strict'
// Converts a program's keys and values to the bytes that the cluster stores, and back.

const { TextDecoder } = require('node:util')
const tuple = require('./tuple')
const { bytes } = require('./wire')

const utf8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true })

/** Accepts bytes, a string, or an array as a tuple. */
const encodeKey = (key) => (Array.isArray(key) ? tuple.pack(key) : bytes(key))

/** Returns the first key after those that start with `prefix`, which is empty if there is none. */
function prefixEnd(prefix) {
  const last = prefix.findLastIndex((byte) => byte !== 0xff)
  const end = Buffer.from(prefix.subarray(0, last + 1))
  if (last >= 0) end[last]++
  return end
}

/** Returns the part of a prefix from `start` to `end`. An empty end is unbounded. */
function encodeRange({ prefix = '', start, end }) {
  const range = Array.isArray(prefix) ? tuple.range(prefix) : { start: bytes(prefix), end: prefixEnd(bytes(prefix)) }
  const isBeforeEnd = (key) => range.end.length === 0 || Buffer.compare(key, range.end) < 0
  const [low, high] = [encodeKey(start ?? ''), encodeKey(end ?? '')]
  if (Buffer.compare(low, range.start) > 0) range.start = low
  if (high.length > 0 && isBeforeEnd(high)) range.end = high
  if (!isBeforeEnd(range.start)) range.start = range.end
  return range
}

const dateOf = (milliseconds) => (milliseconds === undefined ? undefined : new Date(milliseconds))

/** Returns a database's results as strings or as Buffers. */
class Decoder {
  #isText

  constructor(isText) {
    this.#isText = isText
  }

  value(value) {
    if (!this.#isText || value === undefined) return value
    try {
      return utf8.decode(value)
    } catch (cause) {
      throw new TypeError('a value is not UTF-8: to read binary values, open the database without `text`', { cause })
    }
  }

  entry(entry) {
    return entry && { value: this.value(entry.value), commitTs: entry.commitTs, expiresAt: dateOf(entry.expiresAtMs) }
  }

  /** Returns the function that gives keys the form of a request: tuples if it has one, and else that of the values. */
  keysOf({ key, prefix, start, end }) {
    const isTuple = [key, prefix, start, end].some(Array.isArray)
    return (stored) => {
      try {
        return isTuple ? tuple.unpack(stored) : this.value(stored)
      } catch {
        // Bytes name the same key, so the program can still read or delete it.
        return stored
      }
    }
  }

  change({ kind, key, endKey, value, oldValue, commitTs, startTs, expiresAtMs, isExpiry }, decodeKey) {
    return {
      kind,
      key: decodeKey(key),
      endKey: endKey.length === 0 ? undefined : decodeKey(endKey),
      value: kind === 'put' ? this.value(value) : undefined,
      oldValue: this.value(oldValue),
      commitTs,
      startTs,
      expiresAt: dateOf(expiresAtMs),
      isExpiry,
    }
  }
}

module.exports = { encodeKey, encodeRange, Decoder }
