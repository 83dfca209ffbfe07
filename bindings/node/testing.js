'use strict'
// A throwaway server for tests. testing.d.ts documents it.

const { spawn } = require('node:child_process')
const { randomBytes } = require('node:crypto')
const { createInterface } = require('node:readline')

/** How long a server may take to start or to stop on an overloaded machine. */
const TIMEOUT_MS = 60_000
const WITHOUT_BINARY = 'install the server, set FERRITE_BIN to its path, or set FERRITE_TEST_ENDPOINT to a running one'

function findBinary() {
  if (process.env.FERRITE_BIN) return process.env.FERRITE_BIN
  try {
    return require.resolve('ferrite-server/bin/ferrite', { paths: [__dirname, process.cwd()] })
  } catch {
    return 'ferrite'
  }
}

/** Waits for `promise`, and kills the server if that takes too long. */
function orKill(child, promise) {
  const timer = setTimeout(() => child.kill('SIGKILL'), TIMEOUT_MS)
  return promise.finally(() => clearTimeout(timer))
}

function readEndpoint(child, binary) {
  return new Promise((resolve, reject) => {
    const fail = (reason) => reject(new Error(`start ${binary}: ${reason}`))
    child.on('error', (error) => fail(`${error.code}; ${WITHOUT_BINARY}`))
    child.on('close', () => fail('the server reported no address; see its standard error'))
    if (child.stdout) createInterface({ input: child.stdout }).once('line', resolve)
  }).then((line) => JSON.parse(line).pd)
}

async function startServer(test, flags = []) {
  const prefix = `test-${randomBytes(8).toString('hex')}/`
  const running = process.env.FERRITE_TEST_ENDPOINT
  if (running) return { endpoint: running, prefix, close: () => Promise.resolve() }
  const binary = findBinary()
  const child = spawn(binary, ['playground', '--throwaway', '--json', ...flags], { stdio: ['ignore', 'pipe', 'inherit'] })
  const exited = new Promise((resolve) => child.on('close', () => resolve()))
  const close = () => {
    child.kill()
    return orKill(child, exited)
  }
  try {
    test?.after(close)
    const endpoint = await orKill(child, readEndpoint(child, binary))
    // A server that is never closed must not keep this process alive. It exits with its parent.
    child.unref()
    child.stdout.unref()
    return { endpoint, prefix, close }
  } catch (error) {
    await close()
    throw error
  }
}

module.exports = { startServer }
