'use strict'
// Tests behavior that is specific to Node: invalid arguments, calls that are not awaited, and worker threads. The argument is the
// endpoint of a cluster.

const assert = require('node:assert/strict')
const { once } = require('node:events')
const { Worker, isMainThread, parentPort, workerData } = require('node:worker_threads')
const { RawClient, TxnClient } = require('..')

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
  ]
  for (const mistake of mistakes) await assert.rejects(async () => mistake(), TypeError, String(mistake))
  assert.equal(String(await client.get('a')), 'stays')
  await client.batchDelete(new Set(['a']))
  assert.equal(await client.get('a'), undefined)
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
  for (const test of [mistaken, inLine, workers]) await test(endpoint)
}

if (isMainThread) main(process.argv[2])
else hold(workerData)
