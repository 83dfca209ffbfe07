package main

import (
	"context"
	"math/rand/v2"
	"strings"
	"time"

	tikverr "github.com/tikv/client-go/v2/error"
	"github.com/tikv/client-go/v2/kv"
	"github.com/tikv/client-go/v2/txnkv"
	"github.com/tikv/client-go/v2/txnkv/transaction"
)

const lockWaitMillis = 1000

// txnRegisters keeps each register in two keys, which a transaction reads and then writes together. Under snapshot isolation,
// that is a compare-and-swap. The history has one operation for each transaction, and one for each rejected prewrite attempt.
type txnRegisters struct {
	client   *txnkv.Client
	attempts *txnRecorder
	history  *history
	prefix   string
}

func connectTxn(o options, h *history) (workload, error) {
	client, err := txnkv.NewClient(o.pd, txnkv.WithAPIVersion(o.api), txnkv.WithKeyspace(o.keyspace))
	if err != nil {
		return nil, err
	}
	prefix := o.prefix + "txn/"
	attempts := &txnRecorder{Client: client.GetTiKVClient(), history: h, prefix: prefix, unanswered: map[uint64]int{}}
	client.SetTiKVClient(attempts)
	return &txnRegisters{client, attempts, h, prefix}, nil
}

// keys returns adjacent keys for half of the registers, which allows 1PC. Those of the others are on both sides of a split key.
func (t *txnRegisters) keys(register string) [][]byte {
	second := "a/"
	if register[len(register)-1]%2 == 1 {
		second = "b/"
	}
	return [][]byte{[]byte(t.prefix + "a/" + register + "/0"), []byte(t.prefix + second + register + "/1")}
}

// combine returns the value of a register. If its keys differ, that is a value which no transaction has written.
func combine(first, second string) string {
	if first == second {
		return first
	}
	return first + " and " + second
}

// begin starts a transaction that has read the register.
func (t *txnRegisters) begin(register string) (*transaction.KVTxn, string, error) {
	o, keys := operation{action: get, begin: t.history.now()}, t.keys(register)
	txn, err := t.client.Begin()
	if err != nil {
		return nil, "", err
	}
	found, err := txn.BatchGet(context.Background(), keys)
	if err != nil {
		_ = txn.Rollback()
		return nil, "", err
	}
	first, firstSource, _ := strings.Cut(string(found[string(keys[0])].Value), attemptSeparator)
	second, secondSource, _ := strings.Cut(string(found[string(keys[1])].Value), attemptSeparator)
	o.seen, o.sources = combine(first, second), []string{firstSource, secondSource}
	t.history.record(register, o)
	return txn, o.seen, nil
}

func (t *txnRegisters) read(register string) error {
	txn, _, err := t.begin(register)
	if err != nil {
		return err
	}
	return txn.Rollback()
}

func (t *txnRegisters) step(register string, random *rand.Rand) {
	ctx := context.Background()
	// The cluster may merge the two sides again.
	if random.IntN(500) == 0 {
		_, _ = t.client.SplitRegions(ctx, [][]byte{[]byte(t.prefix + "b/")}, false, nil)
	}
	txn, seen, err := t.begin(register)
	if err != nil {
		return
	}
	defer txn.Rollback()
	// 1PC runs only with async commit, as in TiDB. Otherwise client-go forgets a lost response when it falls back to 2PC.
	protocol := random.IntN(3)
	txn.SetEnableAsyncCommit(protocol >= 1)
	txn.SetEnable1PC(protocol == 2)
	if random.IntN(2) == 0 {
		txn.SetPessimistic(true)
		if txn.LockKeys(ctx, kv.NewLockCtx(txn.StartTS(), lockWaitMillis, time.Now()), t.keys(register)...) != nil {
			return
		}
	}
	o := operation{action: swap, seen: seen, written: t.history.uniqueValue(), begin: t.history.now()}
	for _, key := range t.keys(register) {
		if txn.Set(key, []byte(o.written)) != nil {
			return
		}
	}
	// If every attempt was answered, the errors are promises, even those that a newer client-go reads as an unknown outcome.
	if err := txn.Commit(ctx); tikverr.IsErrorUndetermined(err) && t.attempts.hasUnanswered(txn.StartTS()) {
		o.outcome = unknown
	} else if err != nil {
		o.outcome = rejected
	}
	t.history.record(register, o)
}
