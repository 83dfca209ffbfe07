'use strict'
// Validates the options of calls. An option that is ignored could silently change a call's meaning, as a misspelled bound would.

const { isDate } = require('node:util').types

const NONE = Object.freeze({})
const DURATIONS = ['deadline', 'lockWait', 'progressInterval', 'ttl', 'wait']
/** The forms of an expiry, in the order of their kinds in the encoding. */
const EXPIRY = ['ttl', 'expiresAt', 'keepTtl']

/** Returns the options among a call's remaining arguments. Throws if they are not an object, or if more arguments follow. */
function optionsOf(rest) {
  if (rest.length > 1 && rest.some((argument, at) => at > 0 && argument !== undefined)) {
    throw new TypeError('too many arguments: only one object with options can follow the required ones')
  }
  const options = rest[0] ?? NONE
  if (options === NONE) return options
  const type = Object.prototype.toString.call(options).slice(8, -1)
  if (type !== 'Object' || options instanceof AbortSignal) throw new TypeError(`expected an object with options, not ${type}`)
  return options
}

/** Like `optionsOf`, but also throws for any option other than `signal` and `names`. */
function known(rest, names = []) {
  const options = optionsOf(rest)
  for (const name in options) {
    if (name !== 'signal' && !names.includes(name) && options[name] !== undefined) {
      throw new TypeError(`unknown option \`${name}\`: expected one of ${[...names, 'signal'].join(', ')}`)
    }
  }
  return options
}

/** Returns the signal of a call that has no other option. */
const signalOf = (rest) => (rest.length === 0 ? undefined : known(rest).signal)

/** Returns the `kind` and `number` of a transactional value's expiry, or undefined if it does not expire. */
function expiryOf(options) {
  const [name, other] = EXPIRY.filter((name) => (name === 'keepTtl' ? options.keepTtl : (options[name] ?? null) !== null))
  if (name === undefined) return undefined
  if (other !== undefined) throw new TypeError(`expected either \`${name}\` or \`${other}\``)
  // A number could be seconds or milliseconds.
  if (name === 'expiresAt' && !isDate(options.expiresAt)) throw new TypeError(`\`expiresAt\` is ${options.expiresAt}: expected a Date`)
  const number = name === 'keepTtl' ? 0 : options[name].valueOf()
  return { kind: EXPIRY.indexOf(name) + 1, number: typeof number === 'number' ? Math.ceil(number) : number }
}

/** Encodes options as text. The library validates their names and values. */
function text(options) {
  const dashed = (name) => name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)
  const encode = (name, value) => {
    if (typeof value !== 'number') return value
    if (DURATIONS.includes(name)) return `${value}ms`
    if (Number.isSafeInteger(value)) return value
    throw new RangeError(`option \`${name}\` is ${value}, which is not an exact integer: use a BigInt for a timestamp`)
  }
  return Object.entries(options)
    .filter(([name, value]) => value !== undefined && name !== 'signal')
    .map(([name, value]) => `${dashed(name)}=${encode(name, value)}`)
    .join(',')
}

module.exports = { optionsOf, known, signalOf, expiryOf, text, EXPIRY }
