'use strict'

// Measures the minimum cost of a call that leaves Node's event loop. It sends one byte to another process, which waits as long
// as a store would and sends it back. `bench clients` measures the cost of a real call. This program measures the part that no
// client can avoid if another thread does its work.
//
//   node floor.js [MICROSECONDS]

const { spawn } = require('node:child_process')
const { readFileSync } = require('node:fs')

const SECONDS = 2
const WARM_UP_SECONDS = 1

const wait = Number(process.argv[2] ?? 0)
const copy = `
  const { readSync, writeSync } = require('node:fs')
  const [byte, nothing] = [Buffer.alloc(1), new Int32Array(new SharedArrayBuffer(4))]
  while (readSync(0, byte)) {
    if (${wait}) Atomics.wait(nothing, 0, 0, ${wait / 1000})
    writeSync(1, byte)
  }`
const other = spawn(process.execPath, ['-e', copy], { stdio: ['pipe', 'pipe', 'inherit'] })
const its = () => Number(readFileSync(`/proc/${other.pid}/schedstat`, 'utf8').split(' ')[0]) / 1e3

const started = performance.now()
let begun
let count = 0
other.stdout.on('data', () => {
  const now = performance.now()
  if (begun === undefined && now - started > WARM_UP_SECONDS * 1000) begun = { now, cpu: process.cpuUsage(), its: its() }
  if (begun === undefined || now - begun.now < SECONDS * 1000) {
    count += begun === undefined ? 0 : 1
    other.stdin.write('x')
    return
  }
  const used = process.cpuUsage(begun.cpu)
  const here = (used.user + used.system) / count
  const there = (its() - begun.its) / count
  console.log(`${(count / SECONDS).toFixed(0)} a second: ${here.toFixed(1)} us of processor time here, ${there.toFixed(1)} of the other`)
  other.stdin.end()
})
other.stdin.write('x')
