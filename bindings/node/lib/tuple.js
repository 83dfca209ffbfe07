'use strict'
// Tuples as keys, in FoundationDB's encoding. index.d.ts documents the API, and crates/client/src/tuple.rs the format.

const [NULL, BYTES, TEXT, NESTED] = [0x00, 0x01, 0x02, 0x05]
const [LONG_NEGATIVE, ZERO, LONG_POSITIVE] = [0x0b, 0x14, 0x1d]
const [FLOAT, DOUBLE, FALSE, TRUE, UUID] = [0x20, 0x21, 0x26, 0x27, 0x30]
/** Follows a zero byte that does not end its string or nested tuple. */
const ESCAPE = 0xff
const DEPTH_MAX = 32
const utf8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true })

class Float64 {
  /** @param {number} value */
  constructor(value) {
    if (typeof value !== 'number') throw new TypeError(`a float must be a number, not ${typeof value}`)
    this.value = value
  }

  valueOf() {
    return this.value
  }
}

class Float32 {
  /** @param {number} value */
  constructor(value) {
    this.value = Math.fround(new Float64(value).value)
  }

  valueOf() {
    return this.value
  }
}

class Uuid {
  /** @param {string} value */
  constructor(value) {
    if (!/^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$/i.test(value)) throw new RangeError(`${value} is not a UUID`)
    this.value = value.toLowerCase()
  }

  toString() {
    return this.value
  }
}

/** @param {readonly unknown[]} elements */
function pack(elements) {
  if (!Array.isArray(elements)) throw new TypeError(`a tuple must be an array, not ${typeof elements}`)
  /** @type {number[]} */
  const key = []
  for (const element of elements) encode(element, 0, key)
  return Buffer.from(key)
}

/** @param {Uint8Array} key */
function unpack(key) {
  if (!(key instanceof Uint8Array)) throw new TypeError(`a packed tuple must be a Uint8Array, not ${typeof key}`)
  const decoder = new Decoder(key)
  const elements = []
  while (decoder.offset < key.length) elements.push(decoder.element(0))
  return elements
}

/** @param {readonly unknown[]} prefix */
function range(prefix) {
  const key = pack(prefix)
  return { start: Buffer.concat([key, Buffer.of(0x00)]), end: Buffer.concat([key, Buffer.of(0xff)]) }
}

/** @param {unknown} element @param {number} depth @param {number[]} key */
function encode(element, depth, key) {
  if (element === null) {
    key.push(NULL)
    if (depth > 0) key.push(ESCAPE)
  } else if (typeof element === 'string') {
    // UTF-8 would replace it, and so give different strings the same key.
    if (/\p{Surrogate}/u.test(element)) throw new RangeError('a string in a tuple has an unpaired surrogate')
    encodeString(TEXT, Buffer.from(element), key)
  } else if (element instanceof Uint8Array) {
    encodeString(BYTES, element, key)
  } else if (typeof element === 'bigint' || (typeof element === 'number' && Number.isSafeInteger(element))) {
    encodeInteger(BigInt(element), key)
  } else if (element instanceof Float32) {
    const bits = Buffer.alloc(4)
    bits.writeFloatBE(element.value)
    key.push(FLOAT, ...flipFloat(bits, bits[0] >= 0x80))
  } else if (typeof element === 'number' || element instanceof Float64) {
    const bits = Buffer.alloc(8)
    bits.writeDoubleBE(element.valueOf())
    key.push(DOUBLE, ...flipFloat(bits, bits[0] >= 0x80))
  } else if (typeof element === 'boolean') {
    key.push(element ? TRUE : FALSE)
  } else if (element instanceof Uuid) {
    key.push(UUID, ...Buffer.from(element.value.replaceAll('-', ''), 'hex'))
  } else if (Array.isArray(element)) {
    if (depth === DEPTH_MAX) throw new RangeError(`tuples are nested more than ${DEPTH_MAX} deep`)
    key.push(NESTED)
    for (const inner of element) encode(inner, depth + 1, key)
    key.push(0)
  } else {
    throw new TypeError(`a tuple cannot hold ${typeof element}: use null, bytes, a string, a number, a boolean, a Uuid or an array`)
  }
}

/** @param {number} code @param {Uint8Array} bytes @param {number[]} key */
function encodeString(code, bytes, key) {
  key.push(code)
  for (const byte of bytes) {
    key.push(byte)
    if (byte === 0) key.push(ESCAPE)
  }
  key.push(0)
}

/** @param {bigint} number @param {number[]} key */
function encodeInteger(number, key) {
  const mask = number < 0n ? 0xff : 0
  const body = []
  for (let rest = number < 0n ? -number : number; rest > 0n; rest >>= 8n) {
    if (body.length === 255) throw new RangeError('an integer in a tuple has more than 255 bytes')
    body.push(Number(rest & 0xffn) ^ mask)
  }
  if (body.length <= 8) key.push(mask ? ZERO - body.length : ZERO + body.length)
  else key.push(mask ? LONG_NEGATIVE : LONG_POSITIVE, body.length ^ mask)
  key.push(...body.reverse())
}

/**
 * Converts between IEEE 754 and bytes that sort by value.
 * @param {Uint8Array} bits @param {boolean} isNegative
 */
function flipFloat(bits, isNegative) {
  return Buffer.from(bits.map((byte, index) => (isNegative ? ~byte : index === 0 ? byte ^ 0x80 : byte)))
}

class Decoder {
  /** @param {Uint8Array} key */
  constructor(key) {
    this.key = key
    this.offset = 0
  }

  /** @param {number} depth @returns {unknown} */
  element(depth) {
    const code = this.byte()
    if (code >= LONG_NEGATIVE && code <= LONG_POSITIVE) return this.integer(code)
    switch (code) {
      case NULL: return null
      case BYTES: return this.string()
      case TEXT: return this.text()
      case NESTED: return this.nested(depth + 1)
      case FLOAT: return new Float32(this.float(4).readFloatBE())
      case DOUBLE: {
        const number = this.float(8).readDoubleBE()
        // A plain 1.0 would be packed again as the integer 1, which is another key.
        return Number.isSafeInteger(number) ? new Float64(number) : number
      }
      case FALSE: return false
      case TRUE: return true
      case UUID: return new Uuid([4, 2, 2, 2, 6].map((count) => Buffer.from(this.take(count)).toString('hex')).join('-'))
      default: throw this.error('unknown type code')
    }
  }

  string() {
    const bytes = []
    for (let byte = this.byte(); byte !== 0 || this.skipEscape(); byte = this.byte()) bytes.push(byte)
    return Buffer.from(bytes)
  }

  text() {
    const bytes = this.string()
    try {
      return utf8.decode(bytes)
    } catch {
      throw this.error('text is not UTF-8')
    }
  }

  /** @param {number} depth */
  nested(depth) {
    if (depth > DEPTH_MAX) throw this.error('tuples are nested too deeply')
    const elements = []
    for (let next = this.element(depth); next !== null || this.skipEscape(); next = this.element(depth)) elements.push(next)
    return elements
  }

  /** @param {number} code */
  integer(code) {
    const mask = code < ZERO ? 0xff : 0
    const length = code === LONG_NEGATIVE || code === LONG_POSITIVE ? this.byte() ^ mask : Math.abs(code - ZERO)
    const magnitude = this.take(length).reduce((sum, byte) => (sum << 8n) | BigInt(byte ^ mask), 0n)
    const number = mask ? -magnitude : magnitude
    return magnitude <= Number.MAX_SAFE_INTEGER ? Number(number) : number
  }

  /** @param {number} count */
  float(count) {
    const bits = this.take(count)
    return flipFloat(bits, bits[0] < 0x80)
  }

  skipEscape() {
    const isEscaped = this.key[this.offset] === ESCAPE
    if (isEscaped) this.offset++
    return isEscaped
  }

  byte() {
    if (this.offset === this.key.length) throw this.error('an element is cut off')
    return this.key[this.offset++]
  }

  /** @param {number} count */
  take(count) {
    return Uint8Array.from({ length: count }, () => this.byte())
  }

  /** @param {string} problem */
  error(problem) {
    return new RangeError(`the key is not a tuple: ${problem} at byte ${this.offset}`)
  }
}

module.exports = { pack, unpack, range, Float32, Float64, Uuid }
