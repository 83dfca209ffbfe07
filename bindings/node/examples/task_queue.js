'use strict'
// A transactional task queue for many workers. Each task completes exactly once, even if a worker crashes.
//
//   task_queue.js [--pd ADDRESSES] [--ca FILE --cert FILE --key FILE] [--tasks N] [--workers N]
//
// Tasks are stored under `queue/todo/`. A worker locks one, and moves it to `queue/done/` in the transaction that writes
// its result. No other worker can therefore complete it.
const { parseArgs } = require('node:util')
const { open } = require('ferrite-client')

const TODO = { start: 'queue/todo/', end: 'queue/todo0' }
const DONE = { start: 'queue/done/', end: 'queue/done0' }

/** Adds all tasks in one transaction, and deletes those of an earlier run. */
function add(db, tasks) {
  return db.run(async (txn) => {
    for (const keys of [TODO, DONE]) await txn.deleteRange(keys)
    await txn.putMany(Array.from({ length: tasks }, (_, task) => [TODO.start + String(task).padStart(6, '0'), String(task)]))
  })
}

/** Locks and reads a task. Returns undefined if another worker has locked or completed it. */
async function lock(txn, key) {
  const savepoint = await txn.savepoint()
  try {
    return await txn.getForUpdate(key)
  } catch (error) {
    if (error.kind !== 'locked') throw error
    return txn.rollbackTo(savepoint)
  }
}

/** Runs the first task that no other worker has locked. Returns false if the queue is empty. */
async function takeOne(txn, worker) {
  let isEmpty = true
  for await (const [key] of txn.scan({ ...TODO, limit: 32, keysOnly: true })) {
    isEmpty = false
    const task = await lock(txn, key)
    if (task === undefined) continue
    await txn.put(DONE.start + key.toString().slice(TODO.start.length), `${Number(task) ** 2} by worker ${worker}`)
    await txn.delete(key)
    return true
  }
  return !isEmpty
}

async function work(db, worker) {
  let isLeft = true
  // The lock protects a task. A serializable scan would conflict with every other worker.
  while (isLeft) isLeft = await db.run((txn) => takeOne(txn, worker), { pessimistic: true, lockWait: 0, serializable: false })
}

async function main({ pd = '127.0.0.1:2379', ca, cert, key, tasks = '100', workers = '8' }) {
  const db = await open(pd, { deadline: 20_000, ca, cert, key })
  await add(db, Number(tasks))
  await Promise.all(Array.from({ length: Number(workers) }, (_, worker) => work(db, worker)))
  const snapshot = await db.snapshot()
  const by = new Set()
  let [done, left] = [0, 0]
  for await (const [, value] of snapshot.scan(DONE)) {
    by.add(value.toString().split(' ').at(-1))
    done++
  }
  for await (const _ of snapshot.scan(TODO)) left++
  if (done !== Number(tasks) || left > 0) throw new Error(`${done} done, ${left} left`)
  console.log(`${done} tasks done once each, by ${by.size} workers`)
  db.close()
}

const text = { type: 'string' }
main(parseArgs({ options: { pd: text, ca: text, cert: text, key: text, tasks: text, workers: text } }).values)
