package ferrite_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"ferrite"
	"ferrite/ferritetest"
	"ferrite/tuple"
)

const (
	accounts       = 5
	workers        = 4
	initialBalance = 100
)

var transfersPerWorker = flag.Int("transfers", 10, "the number of transfers that each worker of the bank test makes")

type transfer struct {
	id, from, to int
	amount       int64
	err          error
}

// TestBank moves money while writes and their responses are lost, and while lost writes arrive late. Each transfer counts itself
// in a receipt, so the data shows how often it was committed.
func TestBank(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	defer cancel()
	server := ferritetest.Start(t)
	direct, network := server.Open(t), &lossyNetwork{}
	db := open(t, proxy(t, server, network.handle), proxy(t, server, network.handle))
	var balances [accounts]int64
	for account := range balances {
		balances[account] = must(direct.Apply(ctx, nil, ferrite.Add(accountKey(account), initialBalance))).Counters[0]
	}

	done := make(chan transfer, workers**transfersPerWorker)
	for worker := range workers {
		go work(ctx, db, worker, done)
	}
	var transfers []transfer
	for range cap(done) {
		transfers = append(transfers, <-done)
		var total int64
		for entry, err := range db.Scan(ctx, tuple.Range("account")) {
			total += must(strconv.ParseInt(string(must(entry, err).Value), 10, 64))
		}
		equal(t, total, accounts*initialBalance)
	}
	network.hold(nil)

	final := direct.Snapshot()
	for _, transfer := range transfers {
		commits := must(number(ctx, final, transfer.receipt()))
		if transfer.err != nil || commits != 1 {
			t.Errorf("transfer %d was committed %d times, and returned %v", transfer.id, commits, transfer.err)
		}
		balances[transfer.from] -= commits * transfer.amount
		balances[transfer.to] += commits * transfer.amount
	}
	for account, balance := range balances {
		equal(t, must(number(ctx, final, accountKey(account))), balance)
	}
	t.Logf("%d transfers, %d lost responses to commits", len(transfers), network.lostCommits.Load())
	equal(t, network.lostCommits.Load() > 0, true)
}

func work(ctx context.Context, db *ferrite.DB, worker int, done chan<- transfer) {
	random := rand.New(rand.NewPCG(1, uint64(worker)))
	for i := range *transfersPerWorker {
		order := random.Perm(accounts)
		next := transfer{id: i*workers + worker, from: order[0], to: order[1], amount: 1 + random.Int64N(20)}
		if i%3 == 0 {
			next.err = next.inBatch(ctx, db)
		} else {
			next.err = db.Run(ctx, func(txn *ferrite.Txn) error { return next.inTxn(ctx, txn) })
		}
		done <- next
	}
}

func (tr transfer) inBatch(ctx context.Context, db *ferrite.DB) error {
	from, to := ferrite.Add(accountKey(tr.from), -tr.amount), ferrite.Add(accountKey(tr.to), tr.amount)
	applied, err := db.Apply(ctx, nil, from, to, ferrite.Add(tr.receipt(), 1))
	if err != nil {
		return err
	}
	before := must(number(ctx, db.SnapshotAt(applied.CommitTS-1), accountKey(tr.to)))
	if applied.Counters[1] != before+tr.amount || applied.Counters[2] != 1 {
		return fmt.Errorf("wrong counters: %v", applied.Counters)
	}
	return nil
}

// inTxn uses a goroutine per key, for the race detector.
func (tr transfer) inTxn(ctx context.Context, txn *ferrite.Txn) error {
	errs := make(chan error)
	add := func(key []byte, amount int64) {
		value, err := number(ctx, txn, key)
		txn.Put(key, fmt.Append(nil, value+amount))
		errs <- err
	}
	go add(accountKey(tr.from), -tr.amount)
	go add(accountKey(tr.to), tr.amount)
	go add(tr.receipt(), 1)
	return errors.Join(<-errs, <-errs, <-errs)
}

func (tr transfer) receipt() []byte {
	return tuple.MustPack("receipt", tr.id)
}

func accountKey(account int) []byte {
	return tuple.MustPack("account", account)
}

func number(ctx context.Context, reader ferrite.Reader, key []byte) (int64, error) {
	value, err := reader.Get(ctx, key)
	if errors.Is(err, ferrite.ErrNotFound) {
		return 0, nil
	} else if err != nil {
		return 0, err
	}
	return strconv.ParseInt(string(value), 10, 64)
}

// A lossyNetwork chooses its faults by counting, so that each occurs in every run.
type lossyNetwork struct {
	reads, writes, commits, lostCommits atomic.Int64

	mu      sync.Mutex
	delayed *message
}

func (n *lossyNetwork) handle(m *message) {
	if !m.isWrite() {
		if n.reads.Add(1)%20 != 0 {
			m.forward()
		}
		return
	}
	if n.writes.Add(1)%7 == 0 {
		n.hold(m)
		return
	}
	response := m.deliver()
	if !succeeded(response) || n.commits.Add(1)%4 != 0 {
		m.answer(response...)
		return
	}
	switch n.lostCommits.Add(1) % 3 {
	case 0:
		m.answer(ferrite.Frame{Kind: ferrite.FrameError, Payload: []byte("\x00<h1>No server is available</h1>")})
	case 1:
		m.SendHalf(response[0])
	}
}

// hold keeps a request back, and delivers the previous one.
func (n *lossyNetwork) hold(m *message) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.delayed != nil {
		n.delayed.deliver()
	}
	n.delayed = m
}
