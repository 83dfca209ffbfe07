'use strict'
// Tests the helper for `node:test`. FERRITE_BIN names the server.

const assert = require('node:assert/strict')
const { once } = require('node:events')
const { connect } = require('node:net')
const { test } = require('node:test')
const { RawClient } = require('../index.js')
const { startServer } = require('../testing.js')

async function writeToEmptyDatabase({ endpoint }) {
  const client = await RawClient.connect(endpoint, { deadline: 30_000 })
  assert.equal(await client.get('greeting'), undefined)
  await client.put('greeting', 'hello')
  return client
}

test('servers are separate, and stop after their test', async (t) => {
  await writeToEmptyDatabase(await startServer(t))
  let other
  await t.test('inner', async (inner) => {
    other = await startServer(inner)
    await writeToEmptyDatabase(other)
  })
  const [host, port] = other.endpoint.split(':')
  await assert.rejects(once(connect(Number(port), host), 'connect'), { code: 'ECONNREFUSED' })
})

test('a running server is shared, and keeps its data', async (t) => {
  const running = await startServer(t)
  const client = await writeToEmptyDatabase(running)
  process.env.FERRITE_TEST_ENDPOINT = running.endpoint
  t.after(() => delete process.env.FERRITE_TEST_ENDPOINT)
  const [first, second] = [await startServer(), await startServer(t)]
  assert.deepEqual([first.endpoint, second.endpoint], [running.endpoint, running.endpoint])
  assert.notEqual(first.prefix, second.prefix)
  await first.close()
  assert.equal(String(await client.get('greeting')), 'hello')
})

test('a failed start is explained', async (t) => {
  await assert.rejects(startServer(t, ['--keep']), /reported no address/)
  process.env.FERRITE_BIN = '/no/such/ferrite'
  await assert.rejects(startServer(t), /set FERRITE_BIN/)
})
