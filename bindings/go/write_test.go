package ferrite_test

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"ferrite"
	"ferrite/ferritetest"
)

func TestCancelledWriteIsUndeterminedUntilItsTokenSettlesIt(t *testing.T) {
	t.Parallel()
	server := ferritetest.Start(t)
	direct := server.Open(t)
	for key, arrivesFirst := range map[string]bool{"early": true, "late": false} {
		ctx, cancel := context.WithCancel(t.Context())
		held := make(chan *message, 1)
		db := open(t, proxy(t, server, func(m *message) {
			if !m.isWrite() {
				m.forward()
				return
			}
			held <- m
			cancel()
		}))
		err := db.Put(ctx, []byte(key), nil)
		is(t, err, ferrite.ErrUndetermined)
		equal(t, errors.Is(err, context.Canceled) || ferrite.Retryable(err), false)
		is(t, db.Put(ctx, []byte("never sent"), nil), context.Canceled)

		request, token := <-held, details(err).Token
		if arrivesFirst {
			request.deliver()
		}
		outcome := must(direct.Outcome(t.Context(), token))
		request.deliver()
		entry, _ := direct.GetEntry(t.Context(), []byte(key))
		equal(t, outcome, ferrite.Outcome{Committed: arrivesFirst, CommitTS: entry.CommitTS})
		equal(t, must(direct.Outcome(t.Context(), token)), outcome)
	}
}

func TestOutcomeDecidesWhetherAWriteIsRepeated(t *testing.T) {
	t.Parallel()
	for outcome, want := range map[string]struct {
		writes int32
		err    error
	}{"committed": {1, nil}, "rolled_back": {2, nil}, "too_old": {1, ferrite.ErrUndetermined}} {
		var writes atomic.Int32
		db := open(t, proxy(t, &ferritetest.Server{}, func(m *message) {
			switch {
			case m.Name == "token":
				m.answer(success(`{"token": "t1"}`))
			case m.Name == "outcome" && m.has("t1"):
				m.answer(success(`{"outcome": "` + outcome + `", "commit_ts": 7}`))
			case writes.Add(1) == 1:
				m.answer(failure(`{"code": "undetermined", "retryable": false, "token": "t1"}`))
			default:
				m.answer(success(`{"commit_ts": 8, "counters": []}`))
			}
		}))
		is(t, db.Delete(t.Context(), []byte("a")), want.err)
		equal(t, writes.Load(), want.writes)
	}
}

func TestEachCallTakesOneRequest(t *testing.T) {
	t.Parallel()
	server, ctx, key := ferritetest.Start(t), t.Context(), []byte("q/0")
	names := make(chan string, 100)
	db := open(t, proxy(t, server, func(m *message) {
		names <- m.Name
		m.forward()
	}))
	is(t, db.Put(ctx, key, []byte("0")), nil)
	must(db.Apply(ctx, nil, ferrite.Add(key, 1)))
	is(t, db.Run(ctx, func(txn *ferrite.Txn) error { return errorOf(incrementKey(ctx, txn)) }), nil)
	equal(t, pairs(db.Scan(ctx, ferrite.Range{})), []string{"q/0=2"})
	is(t, must(db.Lock(ctx, lockKey, ferrite.LockOptions{TTL: time.Hour})).Release(ctx), nil)
	is(t, db.Delete(ctx, key), nil)
	for name := range strings.FieldsSeq("token apply  apply  get commit  scan-all  await-lock apply apply  apply") {
		equal(t, <-names, name)
	}
	equal(t, len(names), 0)
}

func TestTokenFromBeforeARestoreIsReplaced(t *testing.T) {
	t.Parallel()
	server := ferritetest.Start(t)
	var writes atomic.Int32
	db := open(t, proxy(t, server, func(m *message) {
		if m.isWrite() && writes.Add(1) == 1 {
			m.answer(failure(`{"code": "too_old", "retryable": false}`))
			return
		}
		m.forward()
	}))
	equal(t, must(db.Apply(t.Context(), nil, ferrite.Add([]byte("n"), 1))).Counters, []int64{1})
	equal(t, writes.Load(), 2)
}

func TestCallsMoveToAnotherEndpoint(t *testing.T) {
	t.Parallel()
	server := ferritetest.Start(t)
	// The client starts with either endpoint, and that one then always fails.
	endpoints := func(fail func(*message)) (addresses []string) {
		var first atomic.Int32
		for _, id := range []int32{1, 2} {
			addresses = append(addresses, proxy(t, server, func(m *message) {
				if first.CompareAndSwap(0, id); first.Load() == id {
					fail(m)
				} else {
					m.forward()
				}
			}))
		}
		return addresses
	}
	cutOff := func(m *message) {
		m.answer(failure(`{"code": "unavailable", "retryable": true}`))
	}
	is(t, open(t, endpoints(cutOff)...).Put(t.Context(), []byte("a"), nil), nil)
	is(t, errorOf(open(t, endpoints(func(*message) {})...).Get(t.Context(), []byte("a"))), nil)

	hung := open(t, proxy(t, server, func(m *message) { <-m.Done() }))
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	err := errorOf(hung.Get(ctx, []byte("a")))
	is(t, err, ferrite.ErrUnavailable)
	is(t, err, context.DeadlineExceeded)
}

func TestWriteWithoutAConnectionHasFailed(t *testing.T) {
	t.Parallel()
	// Nothing can listen on port 0.
	db := must(ferrite.Open(ferrite.Config{Endpoints: []string{"127.0.0.1:0"}, Timeout: 50 * time.Millisecond}))
	is(t, db.Put(t.Context(), []byte("a"), nil), ferrite.ErrUnavailable)
}

func TestValuesKeepTheirBytes(t *testing.T) {
	t.Parallel()
	db, ctx := ferritetest.Start(t).Open(t), t.Context()
	for _, text := range []string{"", "null", `{"hex":"00"}`, "é\u2028<\ufffd>\n", "\xff\xc3", "\x00"} {
		for _, value := range [][]byte{[]byte(text), bytes.Repeat([]byte(text), 5000)} {
			key := []byte("key" + text)
			is(t, db.Put(ctx, key, value), nil)
			entry := must(db.GetEntry(ctx, key))
			equal(t, [][]byte{entry.Key, entry.Value}, [][]byte{key, value})
		}
	}
	is(t, db.Put(ctx, []byte("a"), nil, ferrite.TTL(0)), ferrite.ErrRefused)
}
