package main

import (
	"context"
	"errors"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/config"
	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

var ctx = context.Background()

// A client is the raw or the transactional API.
type client interface {
	get(key []byte) ([]byte, error)
	scan(start, end []byte, limit int) (keys, values [][]byte, err error)
	write(w write) (outcome, error)
	split(key []byte) error
}

// A write without values deletes its keys.
type write struct {
	keys, values    [][]byte
	readsFirst      bool
	locking, commit string
}

type outcome struct {
	// previous is the value of the first key, if the write read it.
	previous []byte
	retries  int64
}

// connect uses API V2 if there is a keyspace, and TLS if security names a CA.
func connect(pd []string, isTxn bool, keyspace string, security config.Security) (client, error) {
	version := kvrpcpb.APIVersion_V1
	if keyspace != "" {
		version = kvrpcpb.APIVersion_V2
	}
	if isTxn {
		config.UpdateGlobal(func(all *config.Config) { all.Security = security })
		client, err := txnkv.NewClient(pd, txnkv.WithAPIVersion(version), txnkv.WithKeyspace(keyspace))
		return txnClient{client}, err
	}
	client, err := rawkv.NewClientWithOpts(ctx, pd, rawkv.WithAPIVersion(version), rawkv.WithKeyspace(keyspace), rawkv.WithSecurity(security))
	return rawClient{client}, err
}

type rawClient struct{ *rawkv.Client }

func (c rawClient) get(key []byte) ([]byte, error) { return c.Get(ctx, key) }

func (c rawClient) scan(start, end []byte, limit int) (keys, values [][]byte, err error) {
	return c.Scan(ctx, start, end, limit)
}

func (c rawClient) write(w write) (done outcome, err error) {
	if w.readsFirst {
		if done.previous, err = c.get(w.keys[0]); err != nil {
			return done, err
		}
	}
	if w.values == nil {
		return done, c.BatchDelete(ctx, w.keys)
	}
	if len(w.keys) == 1 {
		return done, c.Put(ctx, w.keys[0], w.values[0])
	}
	return done, c.BatchPut(ctx, w.keys, w.values)
}

func (rawClient) split([]byte) error { return errors.New("this workload requires -txn") }

type txnClient struct{ *txnkv.Client }

func (c txnClient) get(key []byte) ([]byte, error) {
	ts, err := c.GetTimestamp(ctx)
	if err != nil {
		return nil, err
	}
	entry, err := c.GetSnapshot(ts).Get(ctx, key)
	return entry.Value, err
}

func (c txnClient) scan(start, end []byte, limit int) (keys, values [][]byte, err error) {
	ts, err := c.GetTimestamp(ctx)
	if err != nil {
		return nil, nil, err
	}
	snapshot := c.GetSnapshot(ts)
	// The client replaces a batch size of 1 with its default.
	snapshot.SetScanBatchSize(max(limit, 2))
	pairs, err := snapshot.Iter(start, end)
	for ; err == nil && pairs.Valid(); err = pairs.Next() {
		keys, values = append(keys, pairs.Key()), append(values, pairs.Value())
		if len(keys) == limit {
			break
		}
	}
	return keys, values, err
}

// write repeats the transaction until it commits.
func (c txnClient) write(w write) (done outcome, err error) {
	for ; ; done.retries++ {
		txn, err := c.Begin()
		if err != nil {
			return done, err
		}
		txn.SetEnableAsyncCommit(w.commit != "2pc")
		txn.SetEnable1PC(w.commit == "1pc")
		if done.previous, err = c.prepare(txn, w); err == nil {
			err = txn.Commit(ctx)
		} else if err := txn.Rollback(); err != nil {
			return done, err
		}
		if !isRetryable(err) {
			return done, err
		}
	}
}

// prepare locks and reads the keys if necessary, and buffers the new values.
func (c txnClient) prepare(txn *transaction.KVTxn, w write) (previous []byte, err error) {
	if w.locking != "optimistic" {
		previous, err = c.lock(txn, w)
	} else if w.readsFirst {
		var entry kv.ValueEntry
		entry, err = txn.Get(ctx, w.keys[0])
		previous = entry.Value
	}
	for i := 0; err == nil && i < len(w.keys); i++ {
		if w.values == nil {
			err = txn.Delete(w.keys[i])
		} else {
			err = txn.Set(w.keys[i], w.values[i])
		}
	}
	return previous, err
}

// lock retries with a new timestamp after a newer commit, as TiDB retries a statement.
func (c txnClient) lock(txn *transaction.KVTxn, w write) ([]byte, error) {
	txn.SetPessimistic(true)
	// The client supports fair locking only for single keys.
	isFair := w.locking == "fair" && len(w.keys) == 1
	if isFair {
		txn.StartAggressiveLocking()
		defer txn.DoneAggressiveLocking(ctx)
	}
	for forUpdateTS := txn.StartTS(); ; {
		options := kv.NewLockCtx(forUpdateTS, kv.LockAlwaysWait, time.Now())
		if w.readsFirst {
			options.InitReturnValues(len(w.keys))
		}
		err := txn.LockKeys(ctx, options, w.keys...)
		isStale := tikverr.IsErrWriteConflict(err) || err == nil && options.MaxLockedWithConflictTS > forUpdateTS
		if !isStale {
			return options.Values[string(w.keys[0])].Value, err
		}
		if isFair {
			txn.RetryAggressiveLocking(ctx)
		}
		if forUpdateTS, err = c.GetTimestamp(ctx); err != nil {
			return nil, err
		}
	}
}

func (c txnClient) split(key []byte) error {
	_, err := c.SplitRegions(ctx, [][]byte{key}, false, nil)
	return err
}

func isRetryable(err error) bool {
	var deadlock *tikverr.ErrDeadlock
	var retryable *tikverr.ErrRetryable
	return tikverr.IsErrWriteConflict(err) || errors.As(err, &deadlock) || errors.As(err, &retryable)
}
