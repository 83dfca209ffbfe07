'use strict'
// A minimal program: `first.js [ENDPOINTS]`.
const { open } = require('ferrite-client')

async function main(endpoints = '127.0.0.1:2379') {
  const db = await open(endpoints, { text: true, deadline: 10_000 })
  await db.put('greeting', 'hello')
  console.log(await db.get('greeting'))
  for await (const [key, value] of db.scan({ prefix: 'greet' })) console.log(key, value)
  db.close()
}

main(process.argv[2])
