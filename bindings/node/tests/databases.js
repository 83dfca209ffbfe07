'use strict'
// Tests what the conformance cases of `open` cannot express: JavaScript's types, and calls that are not awaited. The argument is
// the endpoint of an empty cluster.

const assert = require('node:assert/strict')
const { setImmediate } = require('node:timers/promises')
const { open, tuple, Check, Mutation, ConflictError } = require('..')
const { held } = require('../lib/calls')

async function keysOf(view, options) {
  const keys = []
  for await (const [key] of view.scan(options)) keys.push(key)
  return keys
}

async function textAndTuples(db) {
  await db.apply([Check.absent(['user', 9])], [[], [9], [10], [11]].map((id) => Mutation.put(['user', ...id], '\ufeffé')))
  assert.deepEqual(await db.getMany([['user', 10], 'absent', tuple.pack(['user', 10])]), ['\ufeffé', undefined, '\ufeffé'])
  const ids = async (options) => (await keysOf(db, { prefix: ['user'], ...options })).map(([, id]) => id)
  assert.deepEqual(await ids(), [9, 10, 11])
  assert.deepEqual(await ids({ start: ['user', 10], end: ['z'], reverse: true }), [11, 10])
  assert.deepEqual(await ids({ start: ['a'], end: ['user', 10] }), [9])
  for (const empty of [{ limit: 0 }, { start: ['z'] }, { end: ['a'] }]) assert.deepEqual(await ids(empty), [])
  assert.equal((await db.tryApply([Check.absent(['user', 9])], [Mutation.delete('a')])).current.value, '\ufeffé')
  await assert.rejects(db.apply([Check.absent(['user', 9])], []), (error) => error.name === 'CheckFailedError' && error.current.value === '\ufeffé')
  assert.equal(await db.withLock(['lock', 1], () => db.holder(['lock', 1]), { value: 'me' }), 'me')
  assert.equal(await db.run((txn) => txn.deleteRange({ prefix: ['user'] })), 3)
}

async function binaryDataIsNeverSkipped(db) {
  const binary = Buffer.from('binary\xff', 'latin1')
  await db.put(binary, binary)
  assert.deepEqual(await keysOf(db, { prefix: 'binary', keysOnly: true }), [binary])
  const [scan, watch] = [db.scan({ prefix: 'binary' }), await db.watch({ key: binary, snapshot: true })]
  for (const reader of [scan, scan, watch, watch]) await assert.rejects(reader.next(), /not UTF-8/)
  await scan.return()
  watch.close()
}

async function datesAreExact(db) {
  const expiresAt = new Date('2100-01-01T00:00:00.123Z')
  await db.put('date/1', '', { expiresAt })
  await db.apply([], [Mutation.put('date/2', '', { expiresAt })])
  for (const key of ['date/1', 'date/2']) assert.deepEqual((await db.getEntry(key)).expiresAt, expiresAt)
}

async function caughtWritesFailTheCommit(db) {
  const mistakes = [
    (txn) => txn.put('a', 1),
    (txn) => txn.put('a\ud800', ''),
    (txn) => txn.put('a', '\udc00'),
    (txn) => txn.put(['a', undefined], ''),
    (txn) => txn.put('a', '', 1000),
    (txn) => txn.put('a', '', { ttl: 0 }),
    (txn) => txn.put('a', '', { ttl: -1 }),
    (txn) => txn.put('a', '', { ttl: Number.MAX_SAFE_INTEGER }),
    (txn) => txn.put('a', '', { expiresAt: Date.now() }),
    (txn) => txn.put('a', '', { expiresAt: new Date(NaN) }),
    (txn) => txn.delete('a', { signal: AbortSignal.abort() }),
    (txn) => txn.deleteRange({ start: 'a' }),
    (txn) => txn.deleteRange({ prefix: null }),
    (txn) => txn.guard(undefined),
    (txn) => txn.rollbackTo(99n),
  ]
  for (const mistake of mistakes) {
    const key = ['mistake', String(mistake)]
    const attempt = (isUndone) => db.run(async (txn) => {
      await txn.put(key, 'written')
      const savepoint = await txn.savepoint()
      await assert.rejects(mistake(txn), `${mistake}`)
      if (isUndone) await txn.rollbackTo(savepoint)
    })
    await assert.rejects(attempt(false), { kind: 'aborted' }, `${mistake}`)
    assert.equal(await db.get(key), undefined)
    await attempt(true)
    assert.equal(await db.get(key), 'written')
  }
}

async function unawaitedCallsFailTheCommit(db) {
  const calls = [(txn) => txn.put('unawaited/2', ''), (txn) => txn.get('a'), (txn) => txn.getForUpdate('a')]
  // With enough microtasks between two calls, none is in flight when the function returns.
  for (const [call, microtasks] of calls.flatMap((call) => [0, 1, 2, 5, 50].map((count) => [call, count]))) {
    let stray
    const work = async (txn) => {
      await txn.put('unawaited/1', '')
      assert.equal(stray, undefined, 'a mistake is not retried')
      stray = Promise.allSettled([(async () => {
        for (let count = 0; count < microtasks; count++) await null
        await call(txn)
      })()])
    }
    await assert.rejects(db.run(work), { kind: 'aborted' })
    await stray
  }
  assert.deepEqual(await keysOf(db, { prefix: 'unawaited/' }), [])
}

async function callsRunTogether(db) {
  const watch = await db.watch({ prefix: ['all'] })
  const write = async (txn, id) => txn.put(['all', id], (await txn.get(['all', id])) ?? 'new')
  await db.run((txn) => Promise.all([write(txn, 1), write(txn, 2), keysOf(txn, { prefix: ['all'] })]), { pessimistic: true })
  for await (const { changes } of watch) {
    if (changes.length === 0) continue
    assert.deepEqual(changes.map(({ key, value }) => [...key, value]), [['all', 1, 'new'], ['all', 2, 'new']])
    break
  }
}

async function laterWorkCanStartARun(db) {
  const { promise, resolve } = Promise.withResolvers()
  const [later] = await db.run(() => [promise.then(() => db.run((txn) => txn.put('later', 'done')))])
  resolve()
  await later
  assert.equal(await db.get('later'), 'done')
}

async function everyConflictHasItsType(db) {
  const txns = await Promise.all(Array.from({ length: 12 }, () => db.begin()))
  for (const [id, txn] of txns.entries()) await txn.put(['seat', id], String(await keysOf(txn, { prefix: ['seat'] })))
  const lost = (await Promise.allSettled(txns.map((txn) => txn.commit()))).filter(({ status }) => status === 'rejected')
  for (const { reason } of lost) assert.ok(reason instanceof ConflictError && reason.kind === 'conflict', reason)
  assert.ok(lost.length >= 11)
  assert.equal((await keysOf(db, { prefix: ['seat'] })).length, 12 - lost.length)
}

async function main(endpoint) {
  await assert.rejects(open({ text: true }), TypeError)
  assert.equal((await import('../index.js')).open, open)
  const db = await open(endpoint, { text: true, deadline: 20_000 })
  const tests = [
    textAndTuples, binaryDataIsNeverSkipped, datesAreExact, caughtWritesFailTheCommit, unawaitedCallsFailTheCommit,
    callsRunTogether, laterWorkCanStartARun, everyConflictHasItsType,
  ]
  for (const test of tests) await test(db)
  db.close()
  await assert.rejects(db.get('a'), { kind: 'closed' })
  await setImmediate()
  assert.equal(held(), 0)
}

main(process.argv[2])
