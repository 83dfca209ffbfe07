package ferrite_test

import (
	"context"
	"fmt"
	"net/http"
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

func TestRunStartsAgainAfterARestore(t *testing.T) {
	t.Parallel()
	server, ctx := ferritetest.Start(t), t.Context()
	direct := server.Open(t)
	for _, route := range []string{"get", "commit"} {
		must(0, direct.Put(ctx, []byte("q/0"), []byte("0")))
		var attempts atomic.Int32
		db := open(t, "", proxy(t, server, func(m *message) {
			if m.route == route && attempts.Load() == 1 {
				m.answer(http.StatusGone, `{"error": {"code": "too_old", "reason": "broken_history", "retryable": false}}`)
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
