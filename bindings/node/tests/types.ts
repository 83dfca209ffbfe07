// Compiled only: the types are those that users need.
import { Check, FerriteError, Mutation, RawClient, open, tuple, type Entry, type Kind } from '../index.js'

export async function use(): Promise<number> {
  const raw = await RawClient.connect(['127.0.0.1:2379'], { deadline: 500 })
  await raw.put('key', Buffer.from([0, 255]), { ttl: 1000, signal: AbortSignal.timeout(100) })
  const value: Buffer | undefined = await raw.get('key')
  const swap = await raw.compareAndSwap('key', value, undefined)
  const ttl: number | undefined = await raw.ttl('key')
  let pairs = 0
  for await (const [key, value] of raw.scan({ start: 'a', reverse: true })) pairs += key.length + value.length
  await raw.put(tuple.pack(['user', 42n, [null], new tuple.Float64(2)]), '')
  for await (const [key] of raw.scan(tuple.range(['user']))) pairs += tuple.unpack(key).length
  const told: string = await (await raw.withReplicaReads()).metrics()
  pairs += told.length
  raw.close()

  const txns = await open('127.0.0.1:2379')
  const sum: number = await txns.run(async (txn) => {
    await txn.insert('a', swap.previous ?? '')
    return (await txn.getForUpdate('b'))?.length ?? 0
  }, { pessimistic: true, lockWait: 0 })
  const deleted: number = await txns.run(async (txn) => {
    const entry: Entry | undefined = await txn.getEntry('a')
    await txn.put('a', 'b', { expiresAt: entry?.expiresAt })
    return txn.deleteRange({ start: 'b', end: 'c' })
  }, { deadline: 1000, lockAfter: 1 })
  const applied = await txns.tryApply([Check.commitTs('a', 1n)], [Mutation.add('n', deleted), Mutation.put('a', 'b', { ttl: 1000 })])
  const number: bigint | undefined = applied.committed ? applied.counters[0] : applied.current?.commitTs
  const counters: bigint[] = await txns.withLock('lock', async (lease) => {
    await txns.run((txn) => txn.guard(lease), { serializable: true, signal: lease.signal })
    return (await txns.apply([lease.guard(), Check.atLeast('n', 1)], [Mutation.add('n', -1, { ttl: 1 })])).counters
  }, { ttl: 30_000, value: 'ada' })
  pairs += counters.length
  // @ts-expect-error: checks come first
  await txns.apply([Mutation.delete('a')], [])
  for await (const [, entry] of (await txns.snapshot(number)).scanEntries({ prefix: 'a' })) pairs += entry.value.length
  const snapshot = await txns.snapshot(undefined, { readFrom: 'replica' })
  try {
    await snapshot.getMany(['a', Buffer.from('b')])
  } catch (error) {
    if (!(error instanceof FerriteError)) throw error
    const kind: Kind = error.kind
    console.log(kind, error.hint, error.retryable, error.key)
    const outcome = await txns.outcome(error.token ?? '')
    if (outcome.state === 'committed') console.log(outcome.commitTs + 1n)
  }
  for await (const batch of await txns.watch({ prefix: 'a', after: 1n, oldValues: true })) {
    const checkpoint: string | undefined = batch.checkpoint
    console.log(checkpoint, batch.changes.map((change) => change.kind === 'put' && change.oldValue?.length))
  }
  // @ts-expect-error: a number is no key
  await raw.get(1)
  return pairs + sum + (ttl ?? 0)
}
