/** `open` and its database. `V` is the type of the values that are read: string with `text`, and else Buffer. */

import type {
  Bytes, CallOptions, Check, ClientOptions, Committed, Lease, LockOptions, Mutation, Outcome, RunOptions, SnapshotOptions,
  TransactionOptions, WatchOptions, tuple,
} from '../index.js'

/** A string is stored as UTF-8, and an array as a tuple. */
export type Key = Bytes | readonly tuple.Element[]

export interface OpenOptions extends ClientOptions {
  /** Returns values as strings instead of Buffers. Reading one that is not UTF-8 then fails with a TypeError. */
  text?: boolean
}

/** Connects through the addresses of PD or of entry ports, or with the path of a profile. The default is `127.0.0.1:2379`. */
export function open(endpoints: Iterable<string> | undefined, options: OpenOptions & { text: true }): Promise<Database<string>>
export function open(endpoints?: Iterable<string>, options?: OpenOptions & { text?: false }): Promise<Database>
export function open(endpoints?: Iterable<string>, options?: OpenOptions): Promise<Database<string | Buffer>>

/** The keys with a `prefix`, from `start` inclusive to `end` exclusive. A tuple is a prefix of the longer tuples that begin with it. */
export interface KeyRange<K extends Key = Key> {
  prefix?: K
  start?: K
  end?: K
}

/** Keys are returned as tuples if the request has one, and else like values. A key that does not have that form is a Buffer. */
export type ReturnedKey<K extends Key, V> = (K extends Bytes ? V : tuple.Element[]) | Buffer

export interface RangeOptions<K extends Key = Key> extends KeyRange<K>, CallOptions {
  /** The maximum number of pairs; all if not given. */
  limit?: number
  reverse?: boolean
  /** Returns keys with empty values. */
  keysOnly?: boolean
}

/** Give at most one. By default, the value is permanent. */
export interface WriteOptions extends CallOptions {
  /** The value expires exactly this many milliseconds after the commit. */
  ttl?: number
  expiresAt?: Date
  /** An existing key keeps its expiry. */
  keepTtl?: boolean
}

/** A value with its metadata. */
export interface Entry<V = Buffer> {
  value: V
  /** When the value was committed, for `Check.commitTs`. It is 0 for a transaction's own write. */
  commitTs: bigint
  expiresAt?: Date
}

/** A check failed, and no mutation is ever applied. */
export interface NotApplied<V = Buffer> {
  committed: false
  /** The index of the first check that failed. */
  failedCheck: number
  /** What the key of that check held instead, unless it was absent. */
  current?: Entry<V>
}

/** The reads of a database, a snapshot and a transaction. */
export interface View<V = Buffer> {
  /** Returns the value of a key, or undefined if there is none. */
  get(key: Key, options?: CallOptions): Promise<V | undefined>
  /** Like `get`, with the commit timestamp and the expiry. */
  getEntry(key: Key, options?: CallOptions): Promise<Entry<V> | undefined>
  /** Returns the values of `keys` at one moment, in the same order. */
  getMany(keys: Iterable<Key>, options?: CallOptions): Promise<(V | undefined)[]>
  /** Yields the pairs of a range as they were at one moment. After an error, the next read resumes at the same position. */
  scan<K extends Key = Bytes>(options?: RangeOptions<K>): AsyncGenerator<[key: ReturnedKey<K, V>, value: V], void, void>
  /** Later calls fail with the kind `closed`. An unfinished transaction rolls back, and a database's watches end. */
  close(): void
}

/** The reads of a database and of its snapshots. */
export interface Snapshot<V = Buffer> extends View<V> {
  /** Like `getMany`, with commit timestamps and expiries. */
  getEntries(keys: Iterable<Key>, options?: CallOptions): Promise<(Entry<V> | undefined)[]>
  /** Like `scan`, with an entry in place of each value. */
  scanEntries<K extends Key = Bytes>(options?: RangeOptions<K>): AsyncGenerator<[key: ReturnedKey<K, V>, entry: Entry<V>], void, void>
}

export interface StaleView<V = Buffer> extends Snapshot<V> {
  /** Returns when the primary had this state, or undefined on a primary. It counts as a read. */
  staleTime(options?: CallOptions): Promise<Date | undefined>
}

/**
 * A transaction, whose reads see its own writes. Its commit fails if a call is still in flight, or if a write has failed and no
 * savepoint has undone it. Catching the write's error does not change that.
 */
export interface Transaction<V = Buffer> extends View<V> {
  /** Locks a key and reads it. A pessimistic transaction reads the latest value. */
  getForUpdate(key: Key, options?: CallOptions): Promise<V | undefined>
  /** Like `getForUpdate` for several keys. Returns their values in the same order. */
  getManyForUpdate(keys: Iterable<Key>, options?: CallOptions): Promise<(V | undefined)[]>
  /** Protects keys from concurrent writes, without reading them. */
  lockKeys(keys: Iterable<Key>, options?: CallOptions): Promise<void>
  /** Returns the start timestamp, and takes the snapshot now if nothing has been read yet. */
  startTs(options?: CallOptions): Promise<bigint>
  /** Sets a key that must not exist. Otherwise this call or the commit fails with the kind `exists`. */
  insert(key: Key, value: Bytes, options?: CallOptions): Promise<void>
  /** Sets all pairs. A pessimistic transaction locks their keys at once. */
  putMany(pairs: Iterable<readonly [Key, Bytes]>, options?: CallOptions): Promise<void>
  put(key: Key, value: Bytes, options?: WriteOptions): Promise<void>
  delete(key: Key, options?: CallOptions): Promise<void>
  /** Deletes the keys that `scan` would yield, and returns their number. It needs a prefix, or a start and an end. */
  deleteRange(options: KeyRange & CallOptions): Promise<number>
  /** Lets the transaction commit only while the lock is held. Otherwise the commit fails with the kind `lease_lost`. */
  guard(lock: Lease, options?: CallOptions): Promise<void>
  savepoint(options?: CallOptions): Promise<bigint>
  /** Undoes the writes since a savepoint, including those that failed. Locks are kept. */
  rollbackTo(savepoint: bigint, options?: CallOptions): Promise<void>
}

/** A transaction of `begin`. Commit it, roll it back or close it. */
export interface ManualTransaction<V = Buffer> extends Transaction<V> {
  /** Returns the commit timestamp, or undefined if there were no writes. A started commit continues if the call is cancelled. */
  commit(options?: CallOptions): Promise<bigint | undefined>
  rollback(options?: CallOptions): Promise<void>
}

export interface Change<K = Buffer, V = Buffer> {
  /** `delete_range` deleted all keys from `key` up to `endKey`. `ingest` wrote that range in bulk: read it again. */
  kind: 'put' | 'delete' | 'delete_range' | 'ingest'
  /** Identifies the transaction. */
  startTs: bigint
  key: K
  /** The first key after a range, unless that is unbounded. */
  endKey?: K
  /** The new value of a put. */
  value?: V
  /** The previous value, if the watch has `oldValues` and the key existed. */
  oldValue?: V
  /** When the value was committed, for `Check.commitTs`. */
  commitTs: bigint
  expiresAt?: Date
  /** Whether this is the delete of a key that had expired. */
  isExpiry: boolean
}

/** Whole transactions in commit order. A batch without changes reports progress. */
export interface ChangeBatch<K = Buffer, V = Buffer> {
  changes: Change<K, V>[]
  /** Pass this text as `after` to resume. All batches of a snapshot but the last have none. */
  checkpoint?: string
  /** Every change up to this timestamp has been delivered. */
  checkpointTs: bigint
  /** Whether these are initial values. */
  snapshot: boolean
}

/** A watch, without gaps or duplicates. Leaving a `for await` loop closes it, and closing it ends the loop. */
export interface Watch<K = Buffer, V = Buffer> extends AsyncIterable<ChangeBatch<K, V>> {
  /** That of the last batch. Before the first, it is the start, unless a snapshot comes first. */
  readonly checkpoint?: string
  readonly checkpointTs: bigint
  /** Waits for the next batch. Limit the wait with a signal, which loses nothing. A call that loses a race still takes its batch. */
  next(options?: CallOptions): Promise<ChangeBatch<K, V>>
  close(): void
}

/** The transactional keys of a cluster or a keyspace. Each read or write is a transaction of its own. */
export interface Database<V = Buffer> extends Snapshot<V> {
  put(key: Key, value: Bytes, options?: WriteOptions): Promise<void>
  delete(key: Key, options?: CallOptions): Promise<void>
  /**
   * Calls `work` in a serializable transaction, commits it, and returns the function's result. After a conflict or a temporary
   * failure, it calls the function again, so that should have no other effects. At most one attempt commits. An error rolls the
   * transaction back. It may have committed only after the kind `undetermined`, or if the signal is aborted during the commit.
   */
  run<T>(work: (txn: Transaction<V>) => T | Promise<T>, options?: RunOptions): Promise<T>
  /** Begins a serializable transaction that is not retried, so its commit can fail with a `ConflictError`. */
  begin(options?: TransactionOptions): Promise<ManualTransaction<V>>
  /**
   * Commits all mutations if all checks hold, atomically and at most once. Otherwise it fails with a `CheckFailedError`, or with
   * the kind `lease_lost` for the guard of a lock.
   */
  apply(checks: Iterable<Check>, mutations: Iterable<Mutation>, options?: CallOptions): Promise<Committed>
  /** Like `apply`, but a failed check or guard is a result. Test its `committed`. */
  tryApply(checks: Iterable<Check>, mutations: Iterable<Mutation>, options?: CallOptions): Promise<Committed | NotApplied<V>>
  /** Returns a view whose reads all see the moment of its first read, or the timestamp `ts`. */
  snapshot(ts?: bigint, options?: SnapshotOptions): Promise<Snapshot<V>>
  /**
   * Returns the latest view that a standby or a fenced cluster serves at its first read, or the present on a primary. It has the
   * keys that `scan` would yield, and rejects reads of others.
   */
  staleSnapshot(options?: KeyRange & CallOptions): Promise<StaleView<V>>
  /** Watches one `key`, or the keys that `scan` would yield, from now on or `after` a checkpoint. */
  watch<K extends Key = Bytes>(
    options?: Omit<WatchOptions, keyof KeyRange | 'key'> & KeyRange<K> & { key?: K },
  ): Promise<Watch<ReturnedKey<K, V>, V>>
  /** Waits until the lock at `key` is free, and acquires it. Limit the wait with `wait` or `signal`, and not with a race. */
  lock(key: Key, options?: LockOptions): Promise<Lease>
  /** Holds the lock while `work` runs. If `work` succeeds but the lock was lost, it fails with the kind `lease_lost`. */
  withLock<T>(key: Key, work: (lock: Lease) => T | Promise<T>, options?: LockOptions): Promise<T>
  /** Returns the `value` of a lock's holder, or undefined if the lock is free. */
  holder(key: Key, options?: CallOptions): Promise<V | undefined>
  /** Settles a write by the `token` of its error. Unless it is committed, this rolls it back permanently. */
  outcome(token: string, options?: CallOptions): Promise<Outcome>
  /** Returns a timestamp that is greater than all earlier ones. */
  timestamp(options?: CallOptions): Promise<bigint>
  /** Returns the client's metrics in the Prometheus text format. */
  metrics(): Promise<string>
  /** Returns the same database with another deadline per call. */
  withDeadline(milliseconds: number): Promise<Database<V>>
}
