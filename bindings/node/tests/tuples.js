'use strict'
// The Node program of tests/tuples/compare.py, which describes its input and output.

const assert = require('node:assert/strict')
const { readFileSync } = require('node:fs')
const { tuple } = require('..')

const hex = (bytes) => Buffer.from(bytes).toString('hex')

function describe(element) {
  if (element === null || typeof element === 'boolean') return String(element)
  if (element instanceof Uint8Array) return `b${hex(element)}`
  if (typeof element === 'string') return `s${hex(element)}`
  if (Array.isArray(element)) return `(${element.map(describe)})`
  if (typeof element === 'bigint' || Number.isSafeInteger(element)) return `i${element.toString(16)}`
  if (element instanceof tuple.Uuid) return `u${element.value.replaceAll('-', '')}`
  const bits = Buffer.alloc(8)
  if (element instanceof tuple.Float32) return `f${hex(bits.subarray(0, bits.writeFloatBE(+element)))}`
  bits.writeDoubleBE(+element)
  return `d${hex(bits)}`
}

assert.deepEqual(tuple.unpack(tuple.pack([1n, -0, 2n ** 53n, 2 ** 53, 0.5])), [1, 0, 2n ** 53n, 2 ** 53, 0.5])
const cycle = []
cycle.push(cycle)
for (const wrong of ['user', [undefined], [new Date()]]) assert.throws(() => tuple.pack(wrong), TypeError)
for (const wrong of [['\ud800'], [2n ** 2040n], cycle]) assert.throws(() => tuple.pack(wrong), /^RangeError: .*tuple/)

for (const line of readFileSync(0, 'utf8').split('\n').slice(0, -1)) {
  try {
    const unpacked = tuple.unpack(Buffer.from(line, 'hex'))
    const { start, end } = tuple.range(unpacked)
    console.log(describe(unpacked), hex(tuple.pack(unpacked)), hex(start), hex(end))
  } catch (error) {
    assert.match(error.message, /^the key is not a tuple/)
    console.log('invalid')
  }
}
