'use strict'
// The driver for `cargo xtask bench interfaces`. benches/src/interfaces/job.rs describes it.

const { readFileSync } = require('node:fs')
const { createInterface } = require('node:readline')
const { Check, Mutation, open } = require('..')

const [address, poolPath] = process.argv.slice(2)
const pool = readFileSync(poolPath)

async function changes(batches, count) {
  let read = 0
  while (count > 0) {
    const batch = (await batches.next()).value
    for (const { value } of batch.changes) read += value.length
    count -= batch.changes.length
  }
  return read
}

/** Returns the function that makes one call, and returns the size of what it has read. */
function callOf(db, { call, items, bytes, prefix, keys, after }) {
  const key = (number) => prefix + String(number).padStart(6, '0')
  const value = (number) => pool.subarray(101 * number, 101 * number + bytes)
  const put = ([n]) => db.put(key(n), value(n))
  const fill = (numbers) => db.run(async (txn) => {
    for (const n of numbers) await txn.put(key(n), value(n))
  })
  return {
    get: async ([n]) => (await db.get(key(n))).length,
    entry: async ([n]) => (await db.getEntry(key(n))).value.length,
    many: async (numbers) => (await db.getMany(numbers.map(key))).reduce((read, found) => read + found.length, 0),
    async snapshot(numbers) {
      const snapshot = await db.snapshot()
      let read = 0
      for (const n of numbers) read += (await snapshot.get(key(n))).length
      return read
    },
    stale: async ([n]) => (await (await db.staleSnapshot({ prefix })).get(key(n))).length,
    async scan([n]) {
      let read = 0
      for await (const [, found] of db.scan({ prefix, start: key(n % (keys - items + 1)), limit: items })) read += found.length
      return read
    },
    timestamp: () => db.timestamp(),
    holder: ([n]) => db.holder(key(n)),
    put,
    watch: put,
    expire: ([n]) => db.put(key(n), value(n), { ttl: 3_600_000 }),
    delete: ([n]) => put([n]).then(() => db.delete(key(n))),
    apply: (numbers) => db.apply([Check.absent(prefix)], numbers.map((n) => Mutation.put(key(n), value(n)))),
    add: ([n]) => db.apply([], [Mutation.add(key(n), 1)]),
    run: ([n]) => db.run(async (txn) => {
      const old = await txn.get(key(n))
      await txn.put(key(n), value(n))
      return old.length
    }),
    fill,
    async clear(numbers) {
      await fill(numbers)
      await db.run((txn) => txn.deleteRange({ prefix }))
    },
    insert: ([n]) => db.run((txn) => txn.insert(key(n), value(n))).then(() => db.delete(key(n))),
    protect: ([n]) => db.run((txn) => txn.lockKeys([prefix]).then(() => txn.put(key(n), value(n)))),
    lock: ([n]) => db.withLock(key(n), async () => {}),
    guard: ([n]) => db.withLock(key(n), (lock) => db.run((txn) => txn.guard(lock).then(() => txn.put(prefix, value(n))))),
    async backlog() {
      const batches = (await db.watch({ prefix, after }))[Symbol.asyncIterator]()
      return changes(batches, items).finally(() => batches.return())
    },
  }[call]
}

async function loop(db, job, call, caller) {
  const batches = job.call === 'watch' && (await db.watch({ prefix: job.prefix }))[Symbol.asyncIterator]()
  const used = job.call === 'scan' || job.call === 'backlog' ? 1 : job.items
  let read = 0
  for (let i = caller * job.count; i < (caller + 1) * job.count; i++) {
    const numbers = []
    for (let j = 0; j < used; j++) numbers.push((job.start + i * job.items + j) * 7919 % job.keys)
    const result = await call(numbers)
    if (typeof result === 'number') read += result
    if (batches) read += await changes(batches, 1)
  }
  if (batches) await batches.return()
  return read
}

async function main() {
  const db = await open(address)
  for await (const line of createInterface({ input: process.stdin })) {
    const words = line.split(' ')
    const [, callers, count, items, bytes, , keys, start] = words.map(Number)
    const job = { call: words[0], count, items, bytes, prefix: words[5], keys, start, after: words[8] }
    const call = callOf(db, job)
    const reads = call && await Promise.all(Array.from({ length: callers }, (_, caller) => loop(db, job, call, caller)))
    console.log(String(reads?.reduce((sum, read) => sum + read) ?? '-'))
  }
}

main()
