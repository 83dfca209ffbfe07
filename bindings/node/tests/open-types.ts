// This program is only type-checked.

import { open, Check, ConflictError, Mutation, type Database, type tuple } from '../index.js'

export async function use(print: (text?: string) => void): Promise<Buffer | undefined> {
  const db: Database<string> = await open('127.0.0.1:2379', { text: true })
  await db.put(['user', 1], 'ada', { ttl: 1500 })
  // @ts-expect-error a number could be seconds or milliseconds
  await db.put('a', 'b', { expiresAt: Date.now() })
  print(await db.run((txn) => txn.get(['user', 1])))
  // @ts-expect-error only `run` commits its transaction
  await db.run((txn) => txn.commit())
  for await (const [[, id], name] of db.scan({ prefix: ['user'], start: ['user', 1] })) print(name + (id satisfies tuple.Element))
  for await (const [key] of db.scan({ start: 'a', end: 'b' })) await db.delete(key satisfies string | Buffer)
  for await (const { changes } of await db.watch({ key: ['user', 1], snapshot: true })) print(changes[0].value)
  const applied = await db.tryApply([Check.absent(['user', 2])], [Mutation.put(['user', 2], 'bob', { expiresAt: new Date() })])
  if (!applied.committed) print(applied.current?.value)
  await (await db.begin()).commit().catch((error) => error instanceof ConflictError && print(error.reason))
  return (await open()).get('a')
}
