'use strict'
// The text forms of the conformance runner; see bindings/conformance/src/protocol.rs.

const assert = require('node:assert/strict')
const readline = require('node:readline')
const { Check, Mutation, FerriteError, ConflictError } = require('..')

const aborts = new Map()

const bytes = (text) => Buffer.from(text ?? '', 'hex')
const list = (text) => (text ?? '').split(',').filter(Boolean)
const say = (text) => process.stdout.write(`${text.trimEnd()}\n`)
const valueText = (value) => (value === undefined ? '' : `value=${value.toString('hex')}`)
const numberText = (number) => (number === undefined ? '' : `number=${number}`)
const pairsText = (pairs) => `pairs=${pairs.map(([key, value]) => `${key.toString('hex')}:${value.toString('hex')}`).join(',')}`

const checkpointText = ({ checkpoint, checkpointTs }) => `number=${checkpointTs} checkpoint=${checkpoint ?? ''}`

function batchText(batch) {
  const text = ({ kind, key, endKey = '', value = '', oldValue, commitTs, startTs, expiresAt, isExpiry }) => {
    const data = [key, endKey, value, oldValue].map((data) => data?.toString('hex') ?? '-')
    return [kind, ...data, commitTs, startTs, Number(expiresAt ?? 0), Number(isExpiry)].join(':')
  }
  return `${checkpointText(batch)} snapshot=${batch.snapshot} changes=${batch.changes.map(text).join(',')}`
}

function entriesText(pairs) {
  const text = ([key, { value, commitTs, expiresAt }]) => [key.toString('hex'), value.toString('hex'), commitTs, Number(expiresAt ?? 0)].join(':')
  return `entries=${pairs.filter(([, entry]) => entry).map(text).join(',')}`
}

const failedText = ({ failedCheck, current }) => `failed=${failedCheck} ${entriesText([['', current]])}`
const expiryOf = (ttl, expiresAt) => ({ ttl: Number(ttl) || undefined, expiresAt: Number(expiresAt) ? new Date(Number(expiresAt)) : undefined })

function check(text) {
  const [kind, key, value, commitTs] = text.split(':')
  if (kind === 'commit_ts') return Check.commitTs(bytes(key), BigInt(commitTs))
  if (kind === 'at_least') return Check.atLeast(bytes(key), BigInt(String(bytes(value))))
  if (kind === 'at_most') return Check.atMost(bytes(key), BigInt(String(bytes(value))))
  return kind === 'value' ? Check.value(bytes(key), bytes(value)) : Check[kind](bytes(key))
}

function mutation(text) {
  const [kind, key, value, operand, ttl, expiresAt] = text.split(':')
  const expiry = expiryOf(ttl, expiresAt)
  if (kind === 'keep') return Mutation.put(bytes(key), bytes(value), { ...expiry, keepTtl: true })
  if (kind === 'delete') return Mutation.delete(bytes(key), expiry)
  return Mutation[kind](bytes(key), kind === 'put' ? bytes(value) : BigInt(operand), expiry)
}

/** Increments a counter with `run`. */
async function increment(txns, line, runOptions) {
  const key = bytes(line.key)
  const own = new Error('the function failed')
  let calls = 0
  const work = async (txn) => {
    calls++
    const value = Buffer.from(String(BigInt(String((await txn.getForUpdate(key)) ?? 0)) + 1n))
    if (calls <= Number(line.conflicts ?? 0)) await txns.apply([], [Mutation.add(key, 100)])
    await txn.put(key, value)
    if (line.then === 'fail') throw own
    if (line.then === 'commit') await txn.commit()
    if (line.then === 'run') await txns.run(work)
    return value
  }
  const result = await txns.run(work, runOptions).catch((error) => {
    if (error !== own) throw error
  })
  return `number=${calls} ${valueText(result)}`
}

/** Converts the options of a case to an object. */
function options(text, signal) {
  const found = { signal }
  for (const option of list(text)) {
    const [name, value = 'true'] = option.split('=')
    const camel = name.replace(/-[a-z]/g, (part) => part[1].toUpperCase())
    const time = /^(\d+)(ms|s)$/.exec(value)
    if (time) found[camel] = Number(time[1]) * (time[2] === 's' ? 1000 : 1)
    else if (name === 'after') found.after = value
    else if (value === 'no') found[camel] = 0
    else found[camel] = value === 'true' ? true : value === 'false' ? false : value
  }
  return found
}

async function serve(operate, id, operation, line) {
  const abort = new AbortController()
  aborts.set(id, abort)
  const hex = (text) => Buffer.from(text).toString('hex')
  try {
    say(`${id} ok ${await operate(operation, line, abort.signal)}`)
  } catch (error) {
    const token = error.token === undefined ? '' : `token=${error.token}`
    const reason = error.reason === undefined ? '' : `reason=${error.reason} `
    assert.equal(error instanceof ConflictError, error.reason === 'conflict')
    const details = () => `hint=${hex(error.hint)} message=${hex(error.message)} ${reason}${error.failedCheck === undefined ? token : failedText(error)}`
    if (error === abort.signal.reason) say(`${id} error class=cancelled retryable=false`)
    else if (error instanceof FerriteError)
      say(`${id} error class=${error.kind} retryable=${error.retryable} ${details()}`)
    else say(`${id} error class=case retryable=false message=${hex(String(error.stack))}`)
  } finally {
    aborts.delete(id)
  }
}

/** Passes each operation on standard input to `operate`. */
function listen(operate) {
  readline.createInterface({ input: process.stdin }).on('line', (text) => {
    const [id, operation, ...parts] = text.split(' ')
    const line = Object.fromEntries(parts.map((part) => [part.slice(0, part.indexOf('=')), part.slice(part.indexOf('=') + 1)]))
    if (operation === 'cancel') {
      aborts.get(line.call)?.abort()
      say(`${id} ok`)
    } else {
      serve(operate, id, operation, line)
    }
  })
}

module.exports = {
  bytes, list, valueText, numberText, pairsText, batchText, entriesText, check, mutation, increment, options, listen,
  checkpointText, failedText, expiryOf,
}
