'use strict'
// A booking service that never oversells: `node booking.js [ENDPOINT]`. ../README.md describes its requests.

const { createInterface } = require('node:readline')
const { open, Check, Mutation } = require('ferrite-client')

async function create(db, show, seats) {
  const key = ['show', show]
  const { committed } = await db.tryApply([Check.absent(key)], [Mutation.put(key, String(seats))])
  return committed ? 'created' : 'exists'
}

function hold(db, show, customer, seconds) {
  const seat = ['seat', show, customer]
  // If another worker takes a seat before the commit, `run` calls this function again.
  return db.run(async (txn) => {
    const [seats, state] = await txn.getMany([['show', show], seat])
    if (seats === undefined) return 'no such show'
    if (state !== undefined) return state
    if ((await taken(txn, show)).length >= Number(seats)) return 'sold out'
    await txn.put(seat, 'held', { ttl: seconds * 1000 })
    return 'held'
  })
}

async function confirm(db, show, customer) {
  const seat = ['seat', show, customer]
  // An expired hold is absent, and a put without a TTL is permanent.
  const { committed } = await db.tryApply([Check.exists(seat)], [Mutation.put(seat, 'booked')])
  return committed ? 'booked' : 'no hold'
}

/** `view` is the database or a transaction. */
async function taken(view, show) {
  const seats = []
  for await (const [[, , customer], state] of view.scan({ prefix: ['seat', show] })) seats.push(`${customer}=${state}`)
  return seats
}

async function serve(db, [verb, ...args]) {
  const isCount = (word) => /^[1-9]\d*$/.test(word)
  if (verb === 'create' && args.length === 2 && isCount(args[1])) return create(db, args[0], Number(args[1]))
  if (verb === 'hold' && args.length === 3 && isCount(args[2])) return hold(db, args[0], args[1], Number(args[2]))
  if (verb === 'confirm' && args.length === 2) return confirm(db, ...args)
  if (verb === 'list' && args.length === 1) return (await taken(db, args[0])).join(' ')
  return 'bad request'
}

async function main(endpoint) {
  const db = await open(endpoint, { text: true })
  for await (const line of createInterface({ input: process.stdin })) console.log(await serve(db, line.trim().split(/ +/)))
  db.close()
}

main(process.argv[2])
