package ecosystem

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/stretchr/testify/require"
	"github.com/tikv/client-go/v2/config"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

// A db is a client with a border of regions at "m", so that "a…" and "z…" lie apart.
type db struct {
	*txnkv.Client
	*testing.T
}

var txnCases = map[string]func(db){
	"ways to commit":         waysToCommit,
	"conflicts":              conflicts,
	"inserts and assertions": insertsAndAssertions,
	"scans":                  scans,
	"times of commits":       timesOfCommits,
	"waiting for locks":      waitingForLocks,
	"values of locks":        valuesOfLocks,
	"deadlock":               deadlock,
	"fair locking":           fairLocking,
	"shared locks":           sharedLocks,
	"dead clients":           deadClients,
	"large transaction":      largeTransaction,
	"reads of other copies":  readsOfOtherCopies,
	"ranges removed":         rangesRemoved,
}

func TestTransactions(t *testing.T) {
	for _, version := range []string{"v1", "v2"} {
		t.Run(version, func(t *testing.T) {
			c := start(t, 1, "--api-version", version)
			var options []txnkv.ClientOpt
			if version == "v2" {
				c.ctl("keyspace", "create", "shop")
				options = []txnkv.ClientOpt{txnkv.WithAPIVersion(kvrpcpb.APIVersion_V2), txnkv.WithKeyspace("shop")}
			}
			client := c.txns(options...)
			for _, region := range must(client.SplitRegions(ctx, bs("m", "scan0100", "scan0500"), true, nil)) {
				require.NoError(t, client.WaitScatterRegionFinish(ctx, region, 0))
			}
			for name, run := range txnCases {
				t.Run(name, func(t *testing.T) { run(db{client, t}) })
			}
			// Last, as it ends all that began before.
			t.Run("garbage collection", func(t *testing.T) { garbageCollection(db{client, t}) })
		})
	}
}

// TestConnections runs over TLS what the client can be told about its connections. Pipelined transactions are tried here, in API V1: in a keyspace
// the client flushes keys without their prefix.
func TestConnections(t *testing.T) {
	pd, security := startSecure(t)
	for name, change := range map[string]func(*config.TiKVClient){
		"batches": func(*config.TiKVClient) {},
		"unary":   func(client *config.TiKVClient) { client.MaxBatchSize = 0 },
		"gzip":    func(client *config.TiKVClient) { client.GrpcCompressionType = "gzip" },
	} {
		t.Run(name, func(t *testing.T) {
			defer config.UpdateGlobal(func(all *config.Config) {
				all.Security = security
				change(&all.TiKVClient)
			})()
			d := db{must(txnkv.NewClient([]string{pd})), t}
			defer d.Close()
			pipelined(d)
			waitingForLocks(d)
		})
	}
}

func (d db) now() uint64 { return must(d.GetTimestamp(ctx)) }

// writing begins a transaction that sets all keys to value.
func (d db) writing(value string, keys ...[]byte) *transaction.KVTxn {
	txn := must(d.Begin())
	for _, key := range keys {
		require.NoError(d, txn.Set(key, b(value)))
	}
	return txn
}

func (d db) write(value string, keys ...[]byte) {
	require.NoError(d, d.writing(value, keys...).Commit(ctx))
}

// holds asserts that all keys have value now; "" stands for none.
func (d db) holds(value string, keys ...[]byte) {
	d.Helper()
	found := must(d.GetSnapshot(d.now()).BatchGet(ctx, keys))
	for _, key := range keys {
		require.Equal(d, value, string(found[string(key)].Value), "key %q", key)
	}
}

func (d db) pessimistic() *transaction.KVTxn {
	txn := must(d.Begin())
	txn.SetPessimistic(true)
	return txn
}

func (d db) waiting(ms int64) *kv.LockCtx { return kv.NewLockCtx(d.now(), ms, time.Now()) }

// locking begins a pessimistic transaction that holds keys.
func (d db) locking(keys ...[]byte) *transaction.KVTxn {
	txn := d.pessimistic()
	require.NoError(d, txn.LockKeys(ctx, d.waiting(kv.LockNoWait), keys...))
	return txn
}

func waysToCommit(d db) {
	apart, together := bs("a-way", "z-way"), bs("a-way", "b-way")
	// The client takes the quickest way that it is allowed, and that the keys allow.
	for way, keys := range map[string][][]byte{"2pc": apart, "async_commit": apart, "1pc": together} {
		for _, isPessimistic := range []bool{false, true} {
			value, told := fmt.Sprint(way, isPessimistic), ""
			txn := d.writing(value, keys...)
			if isPessimistic {
				txn.SetPessimistic(true)
				require.NoError(d, txn.LockKeys(ctx, d.waiting(kv.LockAlwaysWait), keys...))
			}
			txn.SetEnableAsyncCommit(way != "2pc")
			txn.SetEnable1PC(way != "2pc")
			txn.SetCommitCallback(func(info string, _ error) { told = info })
			require.NoError(d, txn.Commit(ctx))
			require.Contains(d, told, fmt.Sprintf(`"txn_commit_mode":%q`, way))
			d.holds(value, keys...)
		}
	}
}

func conflicts(d db) {
	late := d.writing("late", b("a-conflict"), b("z-conflict"))
	d.write("early", b("z-conflict"))
	_, err := late.GetSnapshot().Get(ctx, b("z-conflict"))
	require.True(d, tikverr.IsErrNotFound(err), "%v", err)
	var conflict *tikverr.ErrWriteConflict
	require.ErrorAs(d, late.Commit(ctx), &conflict)
	require.Equal(d, late.StartTS(), conflict.StartTs)
	d.holds("", b("a-conflict"))
	d.holds("early", b("z-conflict"))
}

func insertsAndAssertions(d db) {
	flagged := func(key string, flag kv.FlagsOp) error {
		txn := must(d.Begin())
		txn.SetAssertionLevel(kvrpcpb.AssertionLevel_Strict)
		require.NoError(d, txn.GetMemBuffer().SetWithFlags(b(key), b("v"), flag))
		return txn.Commit(ctx)
	}
	var failed *tikverr.ErrAssertionFailed
	require.ErrorAs(d, flagged("inserted", kv.SetAssertExist), &failed)
	require.NoError(d, flagged("inserted", kv.SetPresumeKeyNotExists))
	require.True(d, tikverr.IsErrKeyExist(flagged("inserted", kv.SetPresumeKeyNotExists)))
	require.ErrorAs(d, flagged("inserted", kv.SetAssertNotExist), &failed)
	require.NoError(d, flagged("inserted", kv.SetAssertExist))
}

type iterator interface {
	Valid() bool
	Key() []byte
	Next() error
}

func keysOf(pairs iterator, err error) (keys [][]byte) {
	for must(0, err); pairs.Valid(); must(0, pairs.Next()) {
		keys = append(keys, slices.Clone(pairs.Key()))
	}
	return keys
}

func scans(d db) {
	keys := numbered("scan", 1000)
	d.write("v", keys...)
	snapshot := d.GetSnapshot(d.now())
	// Neither a later commit nor a lock of a later transaction is in the way.
	d.write("later", b("scan0300x"))
	defer d.locking(keys[400]).Rollback()
	require.Equal(d, keys[50:900], keysOf(snapshot.Iter(keys[50], keys[900])))
	backwards := keysOf(snapshot.IterReverse(keys[500], keys[10]))
	slices.Reverse(backwards)
	require.Equal(d, keys[10:500], backwards)
	require.Subset(d, keysOf(snapshot.Iter(nil, nil)), keys)
	snapshot.SetKeyOnly(true)
	snapshot.SetSampleStep(10)
	require.Equal(d, [][]byte{keys[0], keys[10], keys[20]}, keysOf(snapshot.Iter(keys[0], keys[30])))
}

func timesOfCommits(d db) {
	txn := d.writing("v", b("timed"))
	require.NoError(d, txn.Commit(ctx))
	wanted := kv.NewValueEntry(b("v"), transaction.TxnProbe{KVTxn: txn}.GetCommitTS())
	require.Equal(d, wanted, must(d.GetSnapshot(d.now()).Get(ctx, b("timed"), kv.WithReturnCommitTS())))
	require.Equal(d, wanted, must(d.GetSnapshot(d.now()).BatchGet(ctx, bs("timed"), kv.WithReturnCommitTS()))["timed"])
}

func waitingForLocks(d db) {
	key := b("awaited")
	holder, waiter := d.locking(key), d.pessimistic()
	require.ErrorIs(d, waiter.LockKeys(ctx, d.waiting(kv.LockNoWait), key), tikverr.ErrLockAcquireFailAndNoWaitSet)
	require.ErrorIs(d, waiter.LockKeys(ctx, d.waiting(100), key), tikverr.ErrLockWaitTimeout)
	time.AfterFunc(200*time.Millisecond, func() { holder.Rollback() })
	// A waiter that is woken may be told to try again with a newer timestamp.
	if err := waiter.LockKeys(ctx, d.waiting(kv.LockAlwaysWait), key); err != nil {
		require.True(d, tikverr.IsErrWriteConflict(err), "%v", err)
		require.NoError(d, waiter.LockKeys(ctx, d.waiting(kv.LockAlwaysWait), key))
	}
	require.NoError(d, waiter.Set(key, b("v")))
	require.NoError(d, waiter.Commit(ctx))
	d.holds("v", key)
}

func valuesOfLocks(d db) {
	d.write("v", b("present"))
	txn, how := d.pessimistic(), d.waiting(kv.LockNoWait)
	defer txn.Rollback()
	how.InitReturnValues(2)
	require.NoError(d, txn.LockKeys(ctx, how, b("present"), b("absent")))
	require.Equal(d, "v", string(how.Values["present"].Value))
	require.False(d, how.Values["absent"].Exists)

	how = d.waiting(kv.LockNoWait)
	how.InitReturnValues(1)
	how.LockOnlyIfExists = true
	require.NoError(d, txn.LockKeys(ctx, how, b("absent too")))
	require.NoError(d, d.locking(b("absent too")).Rollback())
}

func deadlock(d db) {
	keys := bs("a-deadlock", "z-deadlock")
	ends := make(chan error)
	for i, txn := range []*transaction.KVTxn{d.locking(keys[0]), d.locking(keys[1])} {
		go func() {
			err := txn.LockKeys(ctx, d.waiting(patience.Milliseconds()), keys[1-i])
			ends <- err
			txn.Rollback()
		}()
	}
	var found *tikverr.ErrDeadlock
	require.ErrorAs(d, <-ends, &found)
	require.Len(d, found.WaitChain, 2)
	if err := <-ends; err != nil {
		require.True(d, tikverr.IsErrWriteConflict(err), "%v", err)
	}
}

func fairLocking(d db) {
	key := b("fair")
	txn, stale := d.pessimistic(), d.waiting(kv.LockAlwaysWait)
	d.write("other", key)
	txn.StartAggressiveLocking()
	require.NoError(d, txn.LockKeys(ctx, stale, key))
	require.Greater(d, stale.MaxLockedWithConflictTS, txn.StartTS())
	require.ErrorIs(d, d.pessimistic().LockKeys(ctx, d.waiting(kv.LockNoWait), key), tikverr.ErrLockAcquireFailAndNoWaitSet)
	txn.RetryAggressiveLocking(ctx)
	require.NoError(d, txn.LockKeys(ctx, d.waiting(kv.LockAlwaysWait), key))
	txn.DoneAggressiveLocking(ctx)
	require.NoError(d, txn.Set(key, b("mine")))
	require.NoError(d, txn.Commit(ctx))
	d.holds("mine", key)
}

// Several transactions can share a lock. It excludes writers until the last of them ends.
func sharedLocks(d db) {
	key := b("shared")
	holders := []*transaction.KVTxn{d.locking(b("primary 1")), d.locking(b("primary 2"))}
	for _, holder := range holders {
		how := d.waiting(kv.LockNoWait)
		how.InShareMode = true
		require.NoError(d, holder.LockKeys(ctx, how, key))
	}
	for _, holder := range holders {
		writer := d.pessimistic()
		require.ErrorIs(d, writer.LockKeys(ctx, d.waiting(kv.LockNoWait), key), tikverr.ErrLockAcquireFailAndNoWaitSet)
		require.NoError(d, writer.Rollback())
		require.NoError(d, holder.Rollback())
	}
	require.NoError(d, d.locking(key).Rollback())
}

func pipelined(d db) {
	keys, long := slices.Concat(numbered("a-piped", 500), numbered("z-piped", 500)), strings.Repeat("v", 300)
	d.write("before", keys...)
	flush := func(txn *transaction.KVTxn, value string, keys ...[]byte) {
		for _, key := range keys {
			require.NoError(d, txn.Set(key, b(value)))
		}
		require.True(d, must(txn.GetMemBuffer().Flush(true)))
		require.NoError(d, txn.GetMemBuffer().FlushWait())
	}
	undone := must(d.Begin(tikv.WithPipelinedMemDB()))
	flush(undone, "undone", keys...)
	require.NoError(d, undone.Rollback())
	// Meets the locks, or the records of their rollback, which are older than it.
	txn := must(d.Begin(tikv.WithPipelinedMemDB()))
	flush(txn, long, keys...)
	require.NoError(d, txn.Delete(keys[999]))
	flush(txn, "again", keys[:10]...)

	d.holds("before", keys...)
	own := must(txn.BatchGet(ctx, keys))
	require.Len(d, own, 999)
	require.Equal(d, []string{"again", long}, []string{string(own["a-piped0000"].Value), string(own["z-piped0000"].Value)})
	require.NoError(d, txn.Commit(ctx))
	d.holds("again", keys[:10]...)
	d.holds(long, keys[10:999]...)
	d.holds("", keys[999])
}

// abandon prewrites keys with locks that soon expire, and goes no further.
func (d db) abandon(txn *transaction.KVTxn, isAsync bool) transaction.CommitterProbe {
	committer := must(transaction.TxnProbe{KVTxn: txn}.NewCommitter(0))
	committer.SetLockTTL(100)
	if isAsync {
		committer.SetUseAsyncCommit()
	}
	require.NoError(d, committer.PrewriteAllMutations(ctx))
	committer.CloseTTLManager()
	return committer
}

func deadClients(d db) {
	keys := bs("a-dead", "z-dead")
	d.abandon(d.writing("prewritten", keys...), false)
	d.holds("", keys...)

	committer := d.abandon(d.writing("half committed", keys...), false)
	committer.SetCommitTS(d.now())
	require.NoError(d, committer.CommitMutations(ctx))
	d.holds("half committed", keys...)

	// With all of its locks in place an async commit has happened.
	d.abandon(d.writing("async", keys...), true)
	d.holds("async", keys...)

	d.abandon(d.writing("in a writer's way", keys...), false)
	d.write("next", keys...)
	d.holds("next", keys...)
}

func largeTransaction(d db) {
	keys, value := slices.Concat(numbered("a-large", 5000), numbered("z-large", 5000)), strings.Repeat("v", 2000)
	d.write(value, keys...)
	d.holds(value, keys...)
}

func readsOfOtherCopies(d db) {
	keys := bs("a-copy", "z-copy")
	for _, kind := range []kv.ReplicaReadType{kv.ReplicaReadFollower, kv.ReplicaReadMixed, kv.ReplicaReadLearner, kv.ReplicaReadPreferLeader} {
		for _, isStale := range []bool{false, true} {
			value := fmt.Sprint(kind, isStale)
			d.write(value, keys...)
			snapshot := d.GetSnapshot(d.now())
			d.write("later", keys...)
			snapshot.SetReplicaRead(kind)
			snapshot.SetIsStalenessReadOnly(isStale)
			require.Equal(d, value, string(must(snapshot.Get(ctx, keys[0])).Value))
			require.Equal(d, value, string(must(snapshot.BatchGet(ctx, keys))["z-copy"].Value))
			require.Equal(d, keys[:1], keysOf(snapshot.Iter(b("a-copy"), b("a-copz"))))
		}
	}
}

func rangesRemoved(d db) {
	keys := bs("lz-1", "lz-2", "m-1", "m-2")
	d.write("v", keys...)
	d.holds("v", keys...)
	require.Equal(d, 2, must(d.DeleteRange(ctx, keys[1], keys[3], 2)))
	d.holds("", keys[1], keys[2])
	d.holds("v", keys[0], keys[3])
	require.NoError(d, d.UnsafeDestroyRange(ctx, b("lz"), b("m-3")))
	d.holds("", keys...)
}

func garbageCollection(d db) {
	d.write("old", b("collected"))
	old := d.now()
	d.write("new", b("collected"))
	d.abandon(d.writing("never", b("a-left"), b("z-left")), false)
	safePoint := d.now()
	must(d.GC(ctx, safePoint))
	require.Empty(d, must(tikv.StoreProbe{KVStore: d.KVStore}.ScanLocks(ctx, b("a"), b("zz"), safePoint)))
	eventually(d.T, "reads before the safe point are refused", func() error {
		entry, err := d.GetSnapshot(old).Get(ctx, b("collected"))
		if err == nil {
			return fmt.Errorf("read %q", entry.Value)
		}
		// The client rejects the read itself once it has polled the safe point. Until then the store does.
		require.Regexp(d, "older than the GC safe point|GC life time is shorter than transaction duration", err.Error())
		return nil
	})
	d.holds("new", b("collected"))
}
