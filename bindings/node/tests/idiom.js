'use strict'
// Tests behavior that is specific to Node: invalid arguments, calls that are not awaited, and worker threads. The argument is the
// endpoint of a cluster.

const assert = require('node:assert/strict')
const { once } = require('node:events')
const { Worker, isMainThread, parentPort, workerData } = require('node:worker_threads')
const { RawClient, TxnClient, Check, Mutation } = require('..')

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
    () => client.scan({ prefix: 'a', end: 'b' }),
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
  const txns = await TxnClient.connect(endpoint, { deadline: 60_000 })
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
    () => txn.put('a', 'b', { ttlMs: 1000, keepTtl: true }),
    () => txn.guard('lock'),
    () => txn.put('a', 'b', { ttl: 1000, expiresAt: 1 }),
    () => txn.deleteRange('a'),
  ]
  for (const mistake of mistakes) await assert.rejects(async () => mistake(), TypeError, String(mistake))
  for (const amount of [1.5, 2 ** 53, 2n ** 63n, '1', undefined]) assert.throws(() => Mutation.add('a', amount), RangeError)
  // The last one is in milliseconds.
  for (const expiry of [{ ttl: 0 }, { expiresAt: 0 }, { expiresAt: Date.now() }]) {
    await assert.rejects(txn.put('a', 'b', expiry), { kind: 'refused' })
  }
  await txn.put('a', 'b', { ttl: 0.5 })
  await txn.rollback()
}

/** An aborted run releases its locks, does not commit and starts no other attempt. */
async function abortedRuns(endpoint) {
  const txns = await TxnClient.connect(endpoint, { deadline: 60_000 })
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

/** A run waits for writes that its function has not awaited, and fails if one of them was rejected. */
async function unawaitedInRun(endpoint) {
  const txns = await TxnClient.connect(endpoint, { deadline: 60_000 })
  const key = 'idiom/unawaited'
  await txns.run((txn) => void txn.put(key, 'first'), { pessimistic: true, lockAfter: Infinity })
  const work = async (txn) => {
    await txn.put(key, 'half')
    await Promise.race(['timeout', txn.insert(key, 'again')])
  }
  await assert.rejects(txns.run(work), { kind: 'exists' })
  assert.equal(String(await (await txns.snapshot()).get(key)), 'first')
}

/** No form of commit succeeds while a callback that nobody awaits could still write. */
async function unfinishedWork(endpoint) {
  const txns = await TxnClient.connect(endpoint, { deadline: 60_000 })
  const key = 'idiom/unfinished'
  const explicit = async (work, options) => {
    const txn = await txns.begin(options)
    await work(txn)
    await txn.commit()
  }
  const callbacks = [
    (txn) => txn.get(`${key}/other`),
    (txn) => txn.scan({ prefix: key }).next(),
    async (txn) => {
      for (let item = 0; item < 20; item++) await txn.put(`${key}/${item}`, 'half')
    },
  ]
  const leaving = (callback) => async (txn) => {
    await txn.put(key, 'half')
    callback(txn).then(() => txn.put(key, 'whole')).catch((error) => assert.equal(error.kind, 'closed'))
  }
  const unfinished = { kind: 'aborted', retryable: false, message: /unfinished/ }
  for (const transact of [txns.run.bind(txns), txns.transaction.bind(txns), explicit]) {
    for (const pessimistic of [false, true]) {
      for (const callback of callbacks) await assert.rejects(transact(leaving(callback), { pessimistic }), unfinished)
    }
  }
  const gets = [(txn) => txn.get(key), (txn) => txn.getEntry(key), (txn) => txn.batchGet([key]), (txn) => txn.getForUpdate(key)]
  for (const get of gets) {
    const slow = async (txn) => {
      await get(txn)
      await new Promise(() => {})
    }
    await assert.rejects(txns.run(leaving(slow)), unfinished)
    // A value that was fetched ahead, and then not needed, is not unfinished work.
    await txns.run((txn) => void get(txn))
  }
  assert.equal(await (await txns.snapshot()).get(key), undefined)

  const txn = await txns.begin({ pessimistic: true })
  const pipelined = Promise.all([txn.get(key), txn.put(key, 'whole'), txn.commit()])
  txn.close()
  await pipelined
  assert.equal(String(await (await txns.snapshot()).get(key)), 'whole')
}

/** `withLock` releases its lock in any case, and reports a loss. So does a guard in `applyOrThrow`. */
async function scopedLocks(endpoint) {
  const txns = await TxnClient.connect(endpoint, { deadline: 60_000 })
  const withLock = (work) => txns.withLock('idiom/lock', work, { ttl: 600_000, wait: 0 })
  await assert.rejects(withLock(() => Promise.reject(new RangeError('own'))), RangeError)
  const count = (lease) => txns.applyOrThrow([lease.guard()], [Mutation.add('idiom/guarded', 1)])
  assert.deepEqual((await withLock(count)).counters, [1n])
  assert.ok((await withLock((lease) => lease.signal)).aborted)
  const lose = async (lease) => {
    await txns.applyOrThrow([], [Mutation.delete('idiom/lock')])
    await assert.rejects(count(lease), { name: 'CheckFailedError', kind: 'check_failed', failedCheck: 0, current: undefined })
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
  const txns = await TxnClient.connect(endpoint)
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
  const txn = await (await TxnClient.connect(endpoint)).begin()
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
  const txns = await TxnClient.connect(endpoint)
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

/** A rejection that a combinator has discarded fails the commit. */
async function combined(endpoint) {
  const txns = await TxnClient.connect(endpoint, { deadline: 60_000 })
  const expected = (error) => assert.equal(error.kind, 'exists')
  const programs = [
    [false, (insert) => Promise.race(['timeout', insert()])],
    [false, (insert) => Promise.race(['timeout', insert().then(String).finally(String)])],
    [false, (insert) => Promise.any([insert(), 'other'])],
    [false, (insert) => Promise.all([insert(), insert()]).catch(expected)],
    [true, (insert) => Promise.all([insert()]).catch(expected)],
    [true, (insert) => Promise.race([insert()]).catch(expected)],
    [true, (insert) => Promise.allSettled([insert(), insert()])],
    [true, (insert) => Promise.all([1, 2].map(() => assert.rejects(insert())))],
  ]
  for (const [at, [commits, program]] of programs.entries()) {
    const key = `idiom/combined/${at}`
    const work = async (txn) => {
      await txn.put(key, 'half')
      await program(() => txn.insert(key, 'again'))
      await txn.startTs()
    }
    await txns.transaction(work).catch(expected)
    assert.equal((await (await txns.snapshot()).get(key)) !== undefined, commits, String(program))
  }
}

/** A rejection that an async function only throws on fails the commit, also if that starts in the same turn. */
async function unhandled(endpoint) {
  const txns = await TxnClient.connect(endpoint, { deadline: 60_000 })
  for (const event of ['unhandledRejection', 'uncaughtException']) {
    for (const pause of [() => new Promise(setImmediate), async () => {}]) {
      const logged = []
      const log = (error) => logged.push(error)
      process.on(event, log)
      const work = async (txn) => {
        await txn.put('idiom/unhandled', 'half')
        await new Promise((resolve) => {
          const insert = async () => {
            try {
              await txn.insert('idiom/unhandled', 'again')
            } finally {
              resolve()
            }
          }
          insert()
        })
        await pause()
      }
      const outcome = await txns.transaction(work).catch((error) => error.kind)
      process.off(event, log)
      assert.deepEqual([outcome, ...logged.map((error) => error.kind)], ['aborted', 'exists'])
    }
  }
}

/** The data of a read that lost a race goes to the next read, unless the program returned to its promise. */
async function raced(endpoint) {
  const txns = await TxnClient.connect(endpoint, { deadline: 60_000 })
  const prefix = 'idiom/raced/'
  const watch = await txns.watch({ prefix, progressInterval: 600_000 })
  const put = (name) => txns.transaction((txn) => txn.put(prefix + name, name))
  const nextValues = async () => {
    const { changes } = await Promise.race([watch.next()])
    return changes.length === 0 ? nextValues() : changes.map((change) => String(change.value))
  }
  for (const name of ['a', 'b', 'c']) {
    const { checkpoint } = watch
    await Promise.race([watch.next(), 'timeout'])
    await put(name)
    await new Promise((resolve) => setTimeout(resolve, 300))
    assert.equal(watch.checkpoint, checkpoint)
    assert.deepEqual(await nextValues(), [name])
  }
  watch.close()

  for (const returns of [false, true]) {
    const scan = (await txns.snapshot()).scan({ prefix })
    if (!returns) await Promise.race([scan.next(), 'timeout'])
    const read = scan.next()
    await Promise.race([read, 'timeout'])
    const values = returns ? [(await read).value[1]] : []
    for await (const [, value] of scan) values.push(value)
    assert.equal(values.join(''), 'abc')
  }
}

/** Takes a lock, and keeps calls in flight until the worker is terminated. */
async function hold(endpoint) {
  const txns = await TxnClient.connect(endpoint)
  const txn = await txns.begin({ pessimistic: true })
  await txn.put('idiom/held', 'of a worker')
  parentPort.postMessage('locked')
  for (;;) await txn.get('idiom/other')
}

/** Each worker loads its own copy of the package, and its locks are released when it ends. */
async function workers(endpoint) {
  const txns = await TxnClient.connect(endpoint, { deadline: 20_000 })
  const put = (options) => txns.transaction((txn) => txn.put('idiom/held', 'of the main thread'), { pessimistic: true, ...options })
  for (let round = 0; round < 3; round++) {
    const worker = new Worker(__filename, { workerData: endpoint })
    await once(worker, 'message')
    await assert.rejects(put({ lockWait: 0 }), { kind: 'locked' })
    await worker.terminate()
    await put()
  }
}

async function main(endpoint) {
  const tests = [
    mistaken, mistakenBatches, abortedRuns, unawaitedInRun, inLine, inOrder, failedScans, combined, unhandled, raced, workers,
    unfinishedWork, scopedLocks, reloaded,
  ]
  for (const test of tests) await test(endpoint)
}

if (isMainThread) main(process.argv[2])
else hold(workerData)
