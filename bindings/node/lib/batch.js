'use strict'
// The checks and mutations of `apply`. Each validates its arguments when it is created.

const { Arguments, int64, several } = require('./wire')
const { encodeKey } = require('./codec')
const { known, expiryOf, EXPIRY } = require('./options')

const checkKinds = { exists: 0, absent: 1, value: 2, commitTs: 3, atLeast: 4, atMost: 5 }
const mutationKinds = { put: 0, delete: 1, add: 2, min: 3, max: 4, putKeepingTtl: 5 }

const encoded = Symbol('encoded')

/** A condition on one key. */
class Check {
  constructor(kind, key, value, commitTs, rest) {
    if (rest.length > 0) throw new TypeError('too many arguments: a check has one key and no options')
    this[encoded] = new Arguments().byte(kind).bytes(encodeKey(key)).bytes(value).u64(commitTs)
  }

  static exists(key, ...rest) {
    return new Check(checkKinds.exists, key, '', 0, rest)
  }

  static absent(key, ...rest) {
    return new Check(checkKinds.absent, key, '', 0, rest)
  }

  static value(key, value, ...rest) {
    return new Check(checkKinds.value, key, value, 0, rest)
  }

  static commitTs(key, commitTs, ...rest) {
    return new Check(checkKinds.commitTs, key, '', commitTs, rest)
  }

  static atLeast(key, bound, ...rest) {
    return new Check(checkKinds.atLeast, key, String(int64(bound)), 0, rest)
  }

  static atMost(key, bound, ...rest) {
    return new Check(checkKinds.atMost, key, String(int64(bound)), 0, rest)
  }
}

/** A change of one key. */
class Mutation {
  constructor(kind, key, value, operand, rest) {
    const options = known(rest, EXPIRY)
    if (options.signal !== undefined) throw new TypeError('a mutation has no option `signal`: pass it to apply')
    this[encoded] = new Arguments().byte(kind).bytes(encodeKey(key)).bytes(value).i64(operand).expiry(expiryOf(options))
  }

  static put(key, value, ...rest) {
    const { keepTtl, ...expiry } = known(rest, EXPIRY)
    return new Mutation(keepTtl ? mutationKinds.putKeepingTtl : mutationKinds.put, key, value, 0, [expiry])
  }

  static delete(key, ...rest) {
    return new Mutation(mutationKinds.delete, key, '', 0, rest)
  }

  static add(key, amount, ...rest) {
    return new Mutation(mutationKinds.add, key, '', amount, rest)
  }

  static min(key, limit, ...rest) {
    return new Mutation(mutationKinds.min, key, '', limit, rest)
  }

  static max(key, limit, ...rest) {
    return new Mutation(mutationKinds.max, key, '', limit, rest)
  }
}

function appendList(args, items, Type, what) {
  const list = several(items, what)
  args.u32(list.length)
  for (const [at, item] of list.entries()) {
    if (!(item instanceof Type)) throw new TypeError(`item ${at} of the ${what} is not a ${Type.name}: pass the checks first`)
    args.append(item[encoded])
  }
}

/** Returns the arguments of `apply`. */
function batchOf(checks, mutations) {
  const args = new Arguments()
  appendList(args, checks, Check, 'checks')
  appendList(args, mutations, Mutation, 'mutations')
  return args
}

module.exports = { Check, Mutation, batchOf }
