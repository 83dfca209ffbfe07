/** A client for Ferrite and TiKV. All calls return promises and can be cancelled with an AbortSignal. */

/// <reference types="node" />

import type { Entry, Key, Watch, WriteOptions } from './lib/database.js'

export * from './lib/database.js'

/** Keys and values are bytes; a string is encoded as UTF-8. */
export type Bytes = Uint8Array | string
export type Pair = [key: Buffer, value: Buffer]

export type Kind =
  | 'retryable' | 'deadline' | 'conflict' | 'locked' | 'deadlock' | 'aborted' | 'exists' | 'undetermined' | 'not_found' | 'configuration'
  | 'refused' | 'cancelled' | 'closed' | 'internal' | 'too_old' | 'lease_lost' | 'check_failed'

/** A call failed. */
export class FerriteError extends Error {
  /** One word, the same in every language. */
  readonly kind: Kind
  /** `FERRITE_` and the kind. */
  readonly code: string
  /** Advice on how to handle the error. */
  readonly hint: string
  /** Whether the call can be retried. A transaction must be retried from its beginning. */
  readonly retryable: boolean
  /** The key that caused the error, if any. */
  readonly key?: Buffer
  /** The argument for `outcome` if a commit, `run` or `apply` ended as `undetermined`. It contains a key. */
  readonly token?: string
  /** A code for the cause, such as `conflict`, `no_space` or `overflow`. Unlike the message, it is stable. */
  readonly reason?: string
}

/** The transaction lost a race against another, and has not committed. Run it again. */
export class ConflictError extends FerriteError {
  readonly reason: 'conflict'
}

/** A check of `apply` failed, and no mutation is ever applied. Its kind is `check_failed`. */
export class CheckFailedError extends FerriteError {
  /** The index of the first check that failed. */
  readonly failedCheck: number
  /** The entry of that check's key, if it exists. */
  readonly current?: Entry<string | Buffer>
}

export interface CallOptions {
  /**
   * Aborting it cancels the request and rejects the promise with the signal's reason. A cancelled write may or may not be
   * applied.
   */
  signal?: AbortSignal
}

export interface ClientOptions extends CallOptions {
  /** Milliseconds that each call may take; 5000 if not given. */
  deadline?: number
  /** A keyspace of API V2 by its name. */
  keyspace?: string
  /** A keyspace of API V2 by its id. */
  keyspaceId?: number
  /** False gives transactions snapshot isolation by default, which is all that TiKV has. */
  serializable?: boolean
  batchCommands?: boolean
  connections?: number
  retryUndetermined?: boolean
  answerBytesMax?: number
  /** The trusted CA for TLS: PEM text, or the path of a PEM file that is reloaded when it changes. */
  ca?: string
  /** The client certificate, in the same form as `ca`. */
  cert?: string
  /** The client's private key, in the same form as `ca`. */
  key?: string
}

export interface ScanOptions extends CallOptions {
  prefix?: Bytes
  /** The first key. */
  start?: Bytes
  /** The first key after the range; no bound if not given. */
  end?: Bytes
  /** The maximum number of pairs; all if not given. */
  limit?: number
  reverse?: boolean
  /** Returns keys with empty values. */
  keysOnly?: boolean
}

export interface PutOptions extends CallOptions {
  /** The TTL in milliseconds, rounded up to seconds. By default, the key does not expire. */
  ttl?: number
}

export interface TransactionOptions extends CallOptions {
  /** Locks keys when they are written or read for update; use `getForUpdate` to read keys that you will write. */
  pessimistic?: boolean
  /** Commits only if all that the transaction has read is unchanged, including scans and absent keys. This is the default. */
  serializable?: boolean
  /** The lock wait timeout in milliseconds; 0 fails immediately. The default is to wait until the deadline. */
  lockWait?: number
  asyncCommit?: boolean
  onePhase?: boolean
  causal?: boolean
  /** Milliseconds that each of its calls may take. */
  deadline?: number
}

export interface RunOptions extends TransactionOptions {
  /** No attempt starts after this many milliseconds; 30000 if not given. Each call has the client's deadline. */
  deadline?: number
  /**
   * After this many conflicts, an optimistic attempt first locks the keys of the earlier ones; 3 if not given. Infinity means
   * never.
   */
  lockAfter?: number
}

export interface LockOptions extends CallOptions {
  /** The milliseconds by which the lock outlives a dead holder, from 100 to a day; 10000 if not given. */
  ttl?: number
  /** If the lock is still taken after this many milliseconds, the call fails with the kind `locked`; no limit if not given. */
  wait?: number
  /** What `holder` returns, such as the address of a leader. */
  value?: Bytes
}

export interface SnapshotOptions extends CallOptions {
  /**
   * Selects the replicas that serve reads. `leader` is the default. `replica` (follower read) is as fresh, but adds a round trip
   * to the leader. `stale` reads any replica up to its resolved timestamp, for snapshots a few seconds old.
   */
  readFrom?: 'leader' | 'replica' | 'stale'
}

/** Give either `key`, or any of `prefix`, `start` and `end`. Aborting `signal` also ends a loop over the watch. */
export interface WatchOptions extends CallOptions {
  key?: Bytes
  prefix?: Bytes
  /** The first key. */
  start?: Bytes
  /** The first key after the range; no bound if not given. */
  end?: Bytes
  /** Delivers the changes after this checkpoint or timestamp. The default is now. */
  after?: string | bigint
  /** First delivers the values at the start, as puts. */
  snapshot?: boolean
  /** Fills in `oldValue` for transactional keys. */
  oldValues?: boolean
  /** After this many milliseconds without a change, an empty batch reports a newer checkpoint; 5000 if not given. */
  progressInterval?: number
  /** The memory for undelivered changes; 64 MiB if not given. */
  bufferBytesMax?: number
  /** Delivers a transaction that exceeds the buffer in several batches, instead of failing. */
  splitTransactions?: boolean
  /** Continues if a range deletion has erased changes that the watch had not received, instead of failing. */
  skipErased?: boolean
  /** Watches a TiKV cluster, whose feed can omit changes. */
  acceptOmissions?: boolean
  /** Identifies the watch on the dashboard. */
  name?: string
}

/** A condition on one key, for `apply`. It sees the state before the mutations. An expired key is absent. */
export class Check {
  private constructor()
  private readonly check: unknown
  static exists(key: Key): Check
  static absent(key: Key): Check
  static value(key: Key, value: Bytes): Check
  /** The key exists, and has not been written since the entry with this commit timestamp. */
  static commitTs(key: Key, commitTs: bigint): Check
  /** The key is a counter of at least `bound`. An absent key counts as 0. */
  static atLeast(key: Key, bound: number | bigint): Check
  /** The key is a counter of at most `bound`. An absent key counts as 0. */
  static atMost(key: Key, bound: number | bigint): Check
}

/**
 * A change of one key, for `apply`. A counter is a signed 64-bit integer in decimal digits. If its key is absent, `add`, `min`
 * and `max` store their operand, and only then does the counter take the expiry.
 */
export class Mutation {
  private constructor()
  private readonly mutation: unknown
  static put(key: Key, value: Bytes, expiry?: Omit<WriteOptions, 'signal'>): Mutation
  static delete(key: Key): Mutation
  /** Adds `amount`, which may be negative, to a counter. */
  static add(key: Key, amount: number | bigint, expiry?: Omit<WriteOptions, 'signal'>): Mutation
  /** Lowers a counter to `limit` if it is greater. */
  static min(key: Key, limit: number | bigint, expiry?: Omit<WriteOptions, 'signal'>): Mutation
  /** Raises a counter to `limit` if it is less. */
  static max(key: Key, limit: number | bigint, expiry?: Omit<WriteOptions, 'signal'>): Mutation
}

/** All checks held, and all mutations are committed. */
export interface Committed {
  committed: true
  commitTs: bigint
  /** The new value for each add, min and max, in order. */
  counters: bigint[]
}

/** With `too_old`, the outcome stays unknown, because GC or a break in history may have removed its record. */
export type Outcome = { state: 'committed'; commitTs: bigint } | { state: 'rolled_back' | 'too_old' }

export interface Swap {
  done: boolean
  /** The previous value, whether or not the swap succeeded. */
  previous?: Buffer
}

export interface Checksum {
  crc64Xor: bigint
  pairs: number
  bytes: number
}

/**
 * A lock that was acquired. It renews itself until it is released or lost. A process can pause at any moment, and so act after
 * its lease has passed to another. Protect writes to the cluster with a guard, and those to other systems with `token`.
 */
export class Lease {
  private constructor()
  /** The fencing token, which is greater than that of every earlier holder. */
  readonly token: bigint
  /** False once the lease was released or may be lost. True is only advice. */
  readonly isHeld: boolean
  /** Is aborted when the lease ends. Once you have read this, it keeps the process alive until then. */
  readonly signal: AbortSignal
  /** Returns a check for `apply` that holds only while the lease is held. */
  guard(): Check
  /** Waits for the end of the lease, without a deadline. Returns false if it was released instead of lost. */
  lost(options?: CallOptions): Promise<boolean>
  /** Frees the lock. Returns false if the lease had been lost. After an error, the lock is free within its TTL. */
  release(): Promise<boolean>
}

/** A client for raw keys, which have no transactions. */
export class RawClient {
  private constructor()
  /** Ends the client's watches. Later calls fail with the kind `closed`. */
  close(): void
  /** Returns the value of a key, or undefined if there is none. */
  get(key: Bytes, options?: CallOptions): Promise<Buffer | undefined>
  /** Returns the pairs of those keys that exist, in key order. */
  batchGet(keys: Iterable<Bytes>, options?: CallOptions): Promise<Pair[]>
  /** Yields the pairs of a range. It is not a snapshot. After an error, the next read resumes at the same position. */
  scan(options?: ScanOptions): AsyncGenerator<Pair, void, void>
  /** Connects through any of the placement driver's endpoints. */
  static connect(endpoints: string | Iterable<string>, options?: ClientOptions): Promise<RawClient>
  /** Returns a handle to the same client with a different deadline per call. */
  withDeadline(milliseconds: number): Promise<RawClient>
  /**
   * Returns a handle to the same client that spreads gets and scans over all replicas. These follower reads are as fresh as
   * leader reads, but add a round trip to the leader.
   */
  withReplicaReads(): Promise<RawClient>
  /** Returns the client's metrics in the Prometheus text format. */
  metrics(): Promise<string>
  put(key: Bytes, value: Bytes, options?: PutOptions): Promise<void>
  delete(key: Bytes, options?: CallOptions): Promise<void>
  /** Sets all pairs. The batch is not atomic. */
  batchPut(pairs: Iterable<[Bytes, Bytes]>, options?: PutOptions): Promise<void>
  batchDelete(keys: Iterable<Bytes>, options?: CallOptions): Promise<void>
  /** Deletes all keys from `start` inclusive to `end` exclusive (empty: no bound). */
  deleteRange(start: Bytes, end: Bytes, options?: CallOptions): Promise<void>
  /**
   * Sets a key to `value` (undefined removes it) if its value is `expected` (undefined: if it does not exist). It is never
   * retried after an unknown outcome.
   */
  compareAndSwap(key: Bytes, expected: Bytes | undefined, value: Bytes | undefined, options?: CallOptions): Promise<Swap>
  /** Returns a key's remaining TTL in seconds: Infinity if it does not expire, undefined if it does not exist. */
  ttl(key: Bytes, options?: CallOptions): Promise<number | undefined>
  /** Watches keys for changes. `ferrite ctl feed enable` must have been run for them. */
  watch(options?: WatchOptions): Promise<Watch>
  /** The checksum of the pairs in a range. */
  checksum(start?: Bytes, end?: Bytes, options?: CallOptions): Promise<Checksum>
}

/** Tuples as keys, in FoundationDB's encoding. Packed tuples sort by their elements, so `['user', 9]` precedes `['user', 10]`. */
export namespace tuple {
  /** A number is packed as an integer if it is a safe integer, and otherwise as a double. All integers sort before all doubles. */
  type Element = null | Uint8Array | string | readonly Element[] | number | bigint | Float32 | Float64 | boolean | Uuid

  /** A number that is packed in single precision. */
  class Float32 {
    constructor(value: number)
    readonly value: number
    valueOf(): number
  }

  /** A number that is packed as a double even if it is whole. Use it for prices and scores, so that 1.5 sorts before 2. */
  class Float64 {
    constructor(value: number)
    readonly value: number
    valueOf(): number
  }

  /** A UUID in its text form, as from `crypto.randomUUID()`. */
  class Uuid {
    constructor(value: string)
    readonly value: string
  }

  /** Returns the key of a tuple. */
  function pack(elements: readonly Element[]): Buffer
  /**
   * Returns the tuple of a key, or throws a RangeError. So that it packs to the same key, an integer that is not safe is a bigint,
   * and a double that is a safe integer is a Float64.
   */
  function unpack(key: Uint8Array): Element[]
  /** Returns the range of the longer tuples that begin with `prefix`, for `scan` and `watch`. */
  function range(prefix: readonly Element[]): { start: Buffer; end: Buffer }
}
