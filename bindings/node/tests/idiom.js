'use strict'
// Tests behavior that is specific to Node: invalid arguments, calls that are not awaited, and worker threads. The argument is the
// endpoint of a cluster.

const assert = require('node:assert/strict')
const { once } = require('node:events')
const { Worker, isMainThread, parentPort, workerData } = require('node:worker_threads')
const { RawClient, open, Check, Mutation } = require('..')

async function mistaken(endpoint) {
  const client = await RawClient.connect(endpoint)
  await client.put('a', 'stays')
  const mistakes = [
    () => client.batchDelete('abc'),
    () => client.batchDelete(Buffer.from('abc')),
    () => client.batchGet(undefined),
    () => client.batchPut(['ab']),
    () => client.deleteRange('a'),
    () => client.deleteRange(),
    () => client.scan('a', 'b'),
    () => client.scan({ from: 'a' }),
    () => client.scan({ start: 'a' }, { limit: 1 }),
    () => client.put('a', 'changed', 1000),
    () => client.put('a', 'changed', { ttlMs: 1000 }),
    () => client.delete('a', 'b'),
    () => client.delete('a', new AbortController().signal),
    () => client.watch('a'),
  ]
  for (const mistake of mistakes) await assert.rejects(async () => mistake(), TypeError, String(mistake))
  for (const after of [2 ** 58, 1.5, NaN]) await assert.rejects(client.watch({ after }), RangeError)
  for (const limit of [2 ** 53, 1.5, -1n, 2n ** 64n]) assert.throws(() => client.scan({ limit }), RangeError)
  assert.equal(String(await client.get('a')), 'stays')
  await client.batchDelete(new Set(['a']))
  assert.equal(await client.get('a'), undefined)
}

async function mistakenBatches(endpoint) {
  const txns = await open(endpoint, { deadline: 60_000 })
  const txn = await txns.begin()
  const mistakes = [
    () => txns.apply([Mutation.delete('a')], [Check.exists('a')]),
    () => txns.apply([Mutation.delete('a')]),
    () => txns.apply([], Mutation.delete('a')),
    () => Check.value('a'),
    () => Check.absent('a', 'b'),
    () => Mutation.delete('a', 'b'),
    () => Mutation.put('a', 'b', 1000),
    () => Mutation.add('a', 1, { ttlSeconds: 1 }),
    () => txn.put('a', 'b', { ttl: 1000, keepTtl: true }),
    () => Mutation.put('a', 'b', { expiresAt: Date.now() }),
    () => txn.guard('lock'),
    () => txn.put('a', 'b', { ttl: 1000, expiresAt: 1 }),
    () => txn.deleteRange('a'),
  ]
  for (const mistake of mistakes) await assert.rejects(async () => mistake(), TypeError, String(mistake))
  for (const amount of [1.5, 2 ** 53, 2n ** 63n, '1', undefined]) assert.throws(() => Mutation.add('a', amount), RangeError)
  for (const expiry of [{ ttl: 0 }, { expiresAt: new Date(0) }]) {
    await assert.rejects(txn.put('a', 'b', expiry), { kind: 'refused' })
  }
  await txn.put('a', 'b', { ttl: 0.5 })
  await txn.rollback()
}

/** An aborted run releases its locks, does not commit and starts no other attempt. */
async function abortedRuns(endpoint) {
  const txns = await open(endpoint, { deadline: 60_000 })
  for (const fails of [false, true]) {
    const controller = new AbortController()
    let calls = 0
    const work = async (txn) => {
      calls++
      await txn.put('idiom/aborted', 'half')
      controller.abort()
      if (fails) throw new Error('the function failed')
    }
    await assert.rejects(txns.run(work, { pessimistic: true, signal: controller.signal }), { name: 'AbortError' })
    assert.equal(calls, 1)
    assert.equal(await txns.run((txn) => txn.getForUpdate('idiom/aborted'), { pessimistic: true }), undefined)
  }
}

/** `withLock` releases its lock in any case, and reports a loss. So does a guard in `apply`. */
async function scopedLocks(endpoint) {
  const txns = await open(endpoint, { deadline: 60_000 })
  const withLock = (work) => txns.withLock('idiom/lock', work, { ttl: 600_000, wait: 0 })
  await assert.rejects(withLock(() => Promise.reject(new RangeError('own'))), RangeError)
  const count = (lease) => txns.apply([lease.guard()], [Mutation.add('idiom/guarded', 1)])
  assert.deepEqual((await withLock(count)).counters, [1n])
  assert.ok((await withLock((lease) => lease.signal)).aborted)
  const lose = async (lease) => {
    await txns.apply([], [Mutation.delete('idiom/lock')])
    await assert.rejects(count(lease), { kind: 'lease_lost' })
  }
  await assert.rejects(withLock(lose), { kind: 'lease_lost' })

  // The lock is granted while the event loop is busy, and aborted before its result is delivered.
  const controller = new AbortController()
  const aborted = txns.lock('idiom/lock', { ttl: 600_000, signal: controller.signal })
  await new Promise((resolve) => process.nextTick(resolve))
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 300)
  controller.abort()
  await assert.rejects(aborted, { name: 'AbortError' })
  await txns.withLock('idiom/lock', () => {}, { ttl: 600_000, wait: 20_000 })
}

/** A second load of the package shares the extension with the first, and both work at once. */
async function reloaded(endpoint) {
  for (const path of Object.keys(require.cache).filter((path) => path.endsWith('.js'))) delete require.cache[path]
  const again = require('..')
  assert.notEqual(again.RawClient, RawClient)
  const roundTrip = async (Client, at) => {
    const client = await Client.connect(endpoint, { deadline: 60_000 })
    await client.put(`idiom/load/${at}`, String(at))
    return String(await client.get(`idiom/load/${at}`))
  }
  assert.deepEqual(await Promise.all([RawClient, again.RawClient].map(roundTrip)), ['0', '1'])
}

/** The calls of a transaction wait for each other, but their deadlines do not add up. */
async function inLine(endpoint) {
  const txns = await open(endpoint)
  const [holder, waiter] = [await txns.begin({ pessimistic: true }), await txns.begin({ pessimistic: true, deadline: 500 })]
  await holder.put('idiom/line', 'held')
  const begun = performance.now()
  const puts = Array.from({ length: 40 }, () => assert.rejects(waiter.put('idiom/line', 'wanted'), { retryable: true }))
  await Promise.all(puts)
  assert.ok(performance.now() - begun < 10_000, 'their deadlines add up')
  await Promise.all([holder.rollback(), waiter.rollback()])
}

/** Reads are batched and writes are not, but a write must not overtake a read. */
async function inOrder(endpoint) {
  const txn = await (await open(endpoint)).begin()
  const [, value, , first] = await Promise.all([
    txn.put('idiom/order', '1'),
    txn.get('idiom/order'),
    txn.put('idiom/order', '2'),
    txn.scan({ prefix: 'idiom/order' }).next(),
    txn.put('idiom/order', '3'),
  ])
  assert.deepEqual([String(value), String(first.value[1])], ['1', '2'])
}

/** A scan that has failed never reports a normal end, and resumes if it can. */
async function failedScans(endpoint) {
  const txns = await open(endpoint)
  const [holder, reader] = [await txns.begin({ pessimistic: true }), await txns.begin({ pessimistic: true })]
  await holder.lockKeys(['idiom/scan'])
  const controller = new AbortController()
  const aborted = reader.scan({ signal: controller.signal })
  const written = reader.put('idiom/scan', 'own')
  const read = aborted.next()
  controller.abort()
  await assert.rejects(read, { name: 'AbortError' })
  await assert.rejects(aborted.next(), { name: 'AbortError' })

  const late = await txns.begin({ pessimistic: true, deadline: 500 })
  await late.put('idiom/late', 'own')
  const scan = late.scan({ prefix: 'idiom/late' })
  const blocked = [1, 2].map(() => assert.rejects(late.put('idiom/scan', 'late'), { kind: 'deadline' }))
  // This read waits behind the writes, so its deadline may pass first.
  const first = await scan.next().catch(() => scan.next())
  assert.equal(String(first.value[1]), 'own')
  await Promise.all([...blocked, holder.rollback(), written, reader.rollback(), late.rollback()])
}

/** Takes a lock, and keeps calls in flight until the worker is terminated. */
async function hold(endpoint) {
  const txns = await open(endpoint)
  const txn = await txns.begin({ pessimistic: true })
  await txn.put('idiom/held', 'of a worker')
  parentPort.postMessage('locked')
  for (;;) await txn.get('idiom/other')
}

/** Each worker loads its own copy of the package, and its locks are released when it ends. */
async function workers(endpoint) {
  const txns = await open(endpoint, { deadline: 20_000 })
  const put = (options) => txns.run((txn) => txn.put('idiom/held', 'of the main thread'), { pessimistic: true, ...options })
  for (let round = 0; round < 3; round++) {
    const worker = new Worker(__filename, { workerData: endpoint })
    await once(worker, 'message')
    await assert.rejects(put({ lockWait: 0 }), { kind: 'locked' })
    await worker.terminate()
    await put()
  }
}

async function main(endpoint) {
  const tests = [mistaken, mistakenBatches, abortedRuns, inLine, inOrder, failedScans, workers, scopedLocks, reloaded]
  for (const test of tests) await test(endpoint)
}

if (isMainThread) main(process.argv[2])
else hold(workerData)
