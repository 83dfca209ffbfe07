package ferrite_test

import (
	"bytes"
	"context"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"ferrite"
	"ferrite/ferritetest"
)

// A step advances a number, and returns the one that it has read.
type step func(ctx context.Context, txn *ferrite.Txn) (int, error)

func incrementKey(ctx context.Context, txn *ferrite.Txn) (int, error) {
	value, err := txn.Get(ctx, []byte("q/0"))
	number, _ := strconv.Atoi(string(value))
	txn.Put([]byte("q/0"), fmt.Append(nil, number+1))
	return number, err
}

func replaceHead(ctx context.Context, txn *ferrite.Txn) (int, error) {
	for head, err := range txn.Scan(ctx, ferrite.Prefix([]byte("q/")), ferrite.Limit(1)) {
		number, _ := strconv.Atoi(string(head.Value))
		txn.Delete(head.Key)
		txn.Put(fmt.Appendf(nil, "q/%06d", number+1), fmt.Append(nil, number+1))
		return number, err
	}
	return 0, ferrite.ErrNotFound
}

// Eight workers share a client, and four have their own. One of those is slower than the others, so it never wins a race.
func TestCompetingRunsTakeTurns(t *testing.T) {
	t.Parallel()
	const workers, total = 12, 180
	server, ctx := ferritetest.Start(t), t.Context()
	shared := server.Open(t)
	for _, advance := range []step{incrementKey, replaceHead} {
		must(shared.Apply(ctx, nil, ferrite.Put([]byte("q/0"), []byte("0"))))
		var commits [workers]int
		var attempts atomic.Int32
		var group sync.WaitGroup
		for worker := range workers {
			db := shared
			if worker < 4 {
				db = server.Open(t)
			}
			group.Add(1)
			go func() {
				defer group.Done()
				for number := 0; number < total; commits[worker]++ {
					must(0, db.Run(ctx, func(txn *ferrite.Txn) (err error) {
						attempts.Add(1)
						if number, err = advance(ctx, txn); worker == 0 {
							time.Sleep(50 * time.Millisecond)
						}
						return err
					}))
				}
			}()
		}
		group.Wait()
		sum := 0
		for _, count := range commits {
			if sum += count; count < total/workers/3 || attempts.Load() > 2*total {
				t.Fatalf("the workers made %d attempts for the commits %v", attempts.Load(), commits)
			}
		}
		equal(t, sum, total+workers)
	}
}

func TestRunCommitsBesideAWriterThatTakesNoTurns(t *testing.T) {
	t.Parallel()
	db, ctx := ferritetest.Start(t).Open(t), t.Context()
	for _, written := range []string{"n", "copy"} {
		var writers sync.WaitGroup
		var attempts int64
		before := must(db.Apply(ctx, nil, ferrite.Add([]byte("n"), 0))).Counters[0]
		must(0, db.Run(ctx, func(txn *ferrite.Txn) error {
			if attempts++; attempts > 10 {
				return ferrite.ErrLocked
			}
			value, err := txn.Get(ctx, []byte("n"))
			txn.Put([]byte(written), value)
			added := make(chan struct{})
			writers.Go(func() {
				must(db.Apply(ctx, nil, ferrite.Add([]byte("n"), 1)))
				close(added)
			})
			select {
			case <-added:
			case <-time.After(700 * time.Millisecond):
			}
			return err
		}))
		writers.Wait()
		equal(t, string(must(db.Get(ctx, []byte("n")))), fmt.Sprint(before+attempts))
	}
}

func TestDrainReadsEachKeyAFewTimes(t *testing.T) {
	t.Parallel()
	const keys = 200
	server, ctx := ferritetest.Start(t), t.Context()
	var entries atomic.Int64
	db := open(t, proxy(t, server, func(m *message) {
		response := m.deliver()
		for _, frame := range response {
			entries.Add(int64(bytes.Count(frame.Payload, []byte("value"))))
		}
		m.answer(response...)
	}))
	for _, options := range [][]ferrite.ScanOption{{ferrite.Limit(1)}, {ferrite.Limit(1), ferrite.Reverse()}} {
		var puts []ferrite.Mutation
		for i := range keys {
			puts = append(puts, ferrite.Put(fmt.Append(nil, "q/", i), nil))
		}
		must(db.Apply(ctx, nil, puts...))
		txn, queue := db.Begin(), ferrite.Prefix([]byte("q/"))
		for range keys {
			for head, err := range txn.Scan(ctx, queue, options...) {
				txn.Delete(must(head, err).Key)
			}
		}
		must(txn.Commit(ctx))
		equal(t, entries.Swap(0) <= 4*keys, true)
		equal(t, pairs(db.Scan(ctx, queue)), []string{})
	}
}

func TestCallsTakeManyKeysAndLargeValues(t *testing.T) {
	t.Parallel()
	db, ctx := open(t, ferritetest.Start(t).Endpoint), t.Context()
	var keys [][]byte
	var puts []ferrite.Mutation
	for i := range 10_001 {
		var value []byte
		if i < 3 {
			value = bytes.Repeat([]byte{0xff}, 6<<20)
		}
		keys = append(keys, fmt.Appendf(nil, "k/%05d", i))
		puts = append(puts, ferrite.Put(keys[i], value))
	}
	must(db.Apply(ctx, nil, puts...))
	equal(t, len(must(db.BatchGet(ctx, keys...))), len(keys))
	must(0, db.Run(ctx, func(txn *ferrite.Txn) error { return errorOf(txn.DeleteRange(ctx, ferrite.Prefix([]byte("k/")))) }))
	equal(t, pairs(db.Scan(ctx, ferrite.Range{})), []string{})
}

func TestRunStartsAgainAfterARestore(t *testing.T) {
	t.Parallel()
	server, ctx := ferritetest.Start(t), t.Context()
	direct := server.Open(t)
	for _, route := range []string{"get", "commit"} {
		must(0, direct.Put(ctx, []byte("q/0"), []byte("0")))
		var attempts atomic.Int32
		db := open(t, proxy(t, server, func(m *message) {
			if m.Name == route && attempts.Load() == 1 {
				m.answer(failure(`{"code": "too_old", "reason": "broken_history", "retryable": false}`))
			} else {
				m.forward()
			}
		}))
		is(t, db.Run(ctx, func(txn *ferrite.Txn) error {
			attempts.Add(1)
			return errorOf(incrementKey(ctx, txn))
		}), nil)
		equal(t, attempts.Load(), 2)
		equal(t, string(must(direct.Get(ctx, []byte("q/0")))), "1")
	}
}

// Each stream breaks within its second page.
func TestScanResumesAtItsSnapshot(t *testing.T) {
	t.Parallel()
	server, ctx := ferritetest.Start(t), t.Context()
	direct, all := server.Open(t), ferrite.Prefix([]byte("k/"))
	var puts []ferrite.Mutation
	for i := range 500 {
		puts = append(puts, ferrite.Put(fmt.Appendf(nil, "k/%03d", i), []byte("old")))
	}
	db := open(t, proxy(t, server, func(m *message) {
		response := m.deliver()
		must(direct.Apply(ctx, nil, ferrite.Put([]byte("k/250"), []byte("new")), ferrite.Delete([]byte("k/251"))))
		if len(response) > 3 {
			m.Send(response[:2]...)
			m.SendHalf(response[2])
		} else {
			m.answer(response...)
		}
	}))
	for _, options := range [][]ferrite.ScanOption{nil, {ferrite.Reverse()}, {ferrite.Limit(300)}} {
		must(direct.Apply(ctx, nil, puts...))
		want := pairs(direct.Scan(ctx, all, options...))
		equal(t, len(want) >= 300, true)
		equal(t, pairs(db.Scan(ctx, all, options...)), want)
	}
}

// The node may have given the run its turn, which the others would wait for.
func TestARunThatIsCancelledBeforeAResponseEnds(t *testing.T) {
	t.Parallel()
	server := ferritetest.Start(t)
	for unanswered, kind := range map[string]error{"get": context.Canceled, "commit": ferrite.ErrUndetermined} {
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan struct{}, 1)
		db := open(t, proxy(t, server, func(m *message) {
			switch m.Name {
			case unanswered:
				m.isAnswered = true
				cancel()
			case "end-run":
				ended <- struct{}{}
				m.forward()
			default:
				m.forward()
			}
		}))
		is(t, db.Run(ctx, func(txn *ferrite.Txn) error {
			_, _ = incrementKey(ctx, txn)
			return ctx.Err()
		}), kind)
		select {
		case <-ended:
		case <-time.After(10 * time.Second):
			t.Fatalf("the run has not ended after its %s", unanswered)
		}
	}
}
