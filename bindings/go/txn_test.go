package ferrite_test

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"ferrite"
	"ferrite/ferritetest"
)

func TestScansMergeOwnWritesAsAMapDoes(t *testing.T) {
	t.Parallel()
	db, ctx := ferritetest.Start(t).Open(t), t.Context()
	random, model := rand.New(rand.NewPCG(1, 1)), map[string]int{}
	key := func() []byte { return fmt.Appendf(nil, "%03d", random.IntN(400)) }
	for round := range 4 {
		txn := db.Begin()
		for range 200 {
			if key := key(); random.IntN(3) == 0 {
				txn.Delete(key)
				delete(model, string(key))
			} else {
				txn.Put(key, fmt.Append(nil, round))
				model[string(key)] = round
			}
		}
		for i := range 18 {
			keys := []ferrite.Range{{}, {Start: key(), End: key()}, ferrite.Prefix(key()[:2])}[i%3]
			limit, want := []int{1000, random.IntN(200), random.IntN(4)}[i/6], []string{}
			for _, key := range slices.Sorted(maps.Keys(model)) {
				if keys.Contains([]byte(key)) {
					want = append(want, fmt.Sprintf("%s=%d", key, model[key]))
				}
			}
			options := []ferrite.ScanOption{ferrite.Limit(limit)}
			if i%2 == 0 {
				options = append(options, ferrite.Reverse())
				slices.Reverse(want)
			}
			equal(t, pairs(txn.Scan(ctx, keys, options...)), want[:min(limit, len(want))])
		}
		must(txn.Commit(ctx))
	}
}

func TestOnlyTheReachedPartOfAScanConflicts(t *testing.T) {
	t.Parallel()
	db, ctx := ferritetest.Start(t).Open(t), t.Context()
	for i, test := range []struct {
		option  ferrite.ScanOption
		written string
		want    error
	}{
		{ferrite.KeysOnly(), "a", ferrite.ErrConflict},
		{ferrite.KeysOnly(), "m", ferrite.ErrConflict},
		{ferrite.KeysOnly(), "m\x00", nil},
		{ferrite.Reverse(), "z", ferrite.ErrConflict},
		{ferrite.Reverse(), "m", ferrite.ErrConflict},
		{ferrite.Reverse(), "l", nil},
	} {
		key := func(name string) []byte { return fmt.Appendf(nil, "%d/%s", i, name) }
		is(t, db.Put(ctx, key("m"), nil), nil)
		txn := db.Begin()
		for entry, err := range txn.Scan(ctx, ferrite.Prefix(key("")), test.option) {
			txn.Put([]byte("first"), must(entry, err).Key)
			break
		}
		is(t, db.Put(ctx, key(test.written), nil), nil)
		is(t, errorOf(txn.Commit(ctx)), test.want)
	}
}

func TestKeepTTLSeesOwnWrites(t *testing.T) {
	t.Parallel()
	db, ctx := ferritetest.Start(t).Open(t), t.Context()
	a, b, later := []byte("a"), []byte("b"), time.UnixMilli(5e12)
	is(t, db.Put(ctx, b, nil, ferrite.TTL(time.Hour)), nil)
	txn := db.Begin()
	txn.Put(a, nil, ferrite.ExpiresAt(later))
	txn.Delete(b)
	txn.Put(a, nil, ferrite.KeepTTL())
	txn.Put(b, nil, ferrite.KeepTTL())
	must(txn.Commit(ctx))
	equal(t, must(db.GetEntry(ctx, a)).ExpiresAt, later)
	equal(t, must(db.GetEntry(ctx, b)).ExpiresAt, time.Time{})

	defer func() { equal(t, recover() != nil, true) }()
	txn.Delete(a)
}

func TestRunRepeatsAfterAFailedReadUntilItsContextEnds(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	db, calls := must(ferrite.Open(ferrite.Config{Endpoints: []string{"127.0.0.1:0"}, Timeout: time.Millisecond})), 0
	err := db.Run(ctx, func(txn *ferrite.Txn) error {
		if calls++; calls == 3 {
			defer cancel()
		}
		return errorOf(txn.Get(ctx, []byte("a")))
	})
	is(t, err, context.Canceled)
	equal(t, calls, 3)
}
