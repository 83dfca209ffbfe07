'use strict'
// An inventory with pessimistic locks. Concurrent buyers never buy the same item twice.
//
//   inventory.js [--pd ADDRESSES] [--ca FILE --cert FILE --key FILE] [--stock N] [--buyers N]
const { parseArgs } = require('node:util')
const { open } = require('ferrite-client')

const ITEMS = ['inventory/apples', 'inventory/pears']
const SOLD = { start: 'inventory/sold/', end: 'inventory/sold0' }

/** Resets the stock, and deletes the sales of an earlier run. */
function fill(db, stock) {
  return db.run(async (txn) => {
    await txn.deleteRange(SOLD)
    await txn.putMany(ITEMS.map((item) => [item, String(stock)]))
  })
}

/** Buys one of each item, or nothing. */
function buy(db, buyer) {
  return db.run(async (txn) => {
    const stock = []
    // All buyers lock the items in the same order, which prevents deadlocks.
    for (const item of ITEMS) stock.push(Number((await txn.getForUpdate(item)) ?? 0))
    if (Math.min(...stock) === 0) return false
    for (const [at, item] of ITEMS.entries()) await txn.put(item, String(stock[at] - 1))
    await txn.insert(SOLD.start + String(buyer).padStart(6, '0'), 'one of each')
    return true
  }, { pessimistic: true })
}

async function main({ pd = '127.0.0.1:2379', ca, cert, key, stock = '20', buyers = '32' }) {
  const db = await open(pd, { deadline: 20_000, ca, cert, key })
  await fill(db, stock)
  const served = (await Promise.all(Array.from({ length: Number(buyers) }, (_, buyer) => buy(db, buyer)))).filter(Boolean).length
  const snapshot = await db.snapshot()
  let sold = 0
  for await (const _ of snapshot.scan(SOLD)) sold++
  const left = (await snapshot.getMany(ITEMS)).map(Number)
  if (sold !== served || served !== Math.min(stock, buyers) || left.some((count) => count !== stock - sold))
    throw new Error(`${sold} sold, ${served} served, ${left} left`)
  console.log(`${served} of ${buyers} buyers served, ${left[0]} of each left`)
  db.close()
}

const text = { type: 'string' }
main(parseArgs({ options: { pd: text, ca: text, cert: text, key: text, stock: text, buyers: text } }).values)
