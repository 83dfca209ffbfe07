package ferrite_test

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"ferrite"
	"ferrite/ferritetest"
)

var lockKey = []byte("lock")

func ctl(t *testing.T, arguments ...string) *exec.Cmd {
	binary := cmp.Or(os.Getenv("FERRITE_BIN"), "ferrite")
	return exec.CommandContext(t.Context(), binary, append([]string{"ctl", "--timeout=60s"}, arguments...)...)
}

// `ferrite ctl lock` uses the Rust client, which the other languages wrap.
func TestLockExcludesTheNativeClientAndTheReverse(t *testing.T) {
	t.Parallel()
	server := ferritetest.Start(t)
	db, ctx, address := server.Open(t), t.Context(), "--pd-addr="+server.Endpoint
	options := ferrite.LockOptions{TTL: time.Hour, Value: []byte("go:1")}
	first := must(db.Lock(ctx, lockKey, options))
	equal(t, string(must(ctl(t, address, "lock", "lock", "--holder").Output())), "go:1\n")
	refusal, _ := ctl(t, address, "lock", "lock", "--wait=0s", "--", "true").CombinedOutput()
	equal(t, strings.Contains(string(refusal), "has another holder"), true)

	native := ctl(t, address, "lock", "lock", "--ttl=1h", "--value=rust", "--", "sh", "-c", "echo $FERRITE_LOCK_TOKEN; cat")
	input, output := must(native.StdinPipe()), bufio.NewReader(must(native.StdoutPipe()))
	is(t, native.Start(), nil)
	is(t, first.Release(ctx), nil)
	var nativeToken uint64
	must(fmt.Fscan(output, &nativeToken))
	equal(t, string(must(db.Holder(ctx, lockKey))), "rust")
	is(t, errorOf(db.TryLock(ctx, lockKey, options)), ferrite.ErrLocked)
	is(t, errorOf(db.Apply(ctx, []ferrite.Check{first.Guard()})), ferrite.ErrLeaseLost)

	is(t, input.Close(), nil)
	last := must(db.Lock(ctx, lockKey, options))
	is(t, native.Wait(), nil)
	equal(t, first.Token() < nativeToken && nativeToken < last.Token(), true)
}

func TestLockSurvivesALostResponseInEachStep(t *testing.T) {
	t.Parallel()
	server := ferritetest.Start(t)
	var acquisitions, releases, renewals atomic.Int32
	renewed := make(chan struct{})
	db := open(t, proxy(t, server, func(m *message) {
		response := m.deliver()
		step := &renewals
		if m.has("exists") {
			step = &acquisitions
		} else if m.has("delete") {
			step = &releases
		}
		// Only every second write that commits is answered.
		if m.isWrite() && succeeded(response) {
			if count := step.Add(1); count%2 == 1 || step == &releases {
				return
			} else if count == 2 && step == &renewals {
				close(renewed)
			}
		}
		m.answer(response...)
	}))
	ctx, cancel := context.WithCancel(t.Context())
	lock := must(db.Lock(ctx, lockKey, ferrite.LockOptions{TTL: 20 * time.Second}))
	cancel()
	select {
	case <-renewed:
	case <-lock.Context().Done():
	}
	equal(t, must(db.GetEntry(t.Context(), lockKey)).CommitTS > lock.Token(), true)
	is(t, lock.Release(ctx), nil)
	is(t, errorOf(db.Holder(t.Context(), lockKey)), ferrite.ErrNotFound)
}

func TestCancelledAcquisitionIsReleasedAlthoughItArrivesLate(t *testing.T) {
	t.Parallel()
	server, options := ferritetest.Start(t), ferrite.LockOptions{TTL: time.Hour, Wait: 20 * time.Second}
	ctx, cancel := context.WithCancel(t.Context())
	arrived := make(chan struct{})
	db := open(t, proxy(t, server, func(m *message) {
		if m.has("exists") {
			defer close(arrived)
			cancel()
			// This gives a premature clean-up time to overtake.
			time.Sleep(300 * time.Millisecond)
		}
		m.forward()
	}))
	is(t, errorOf(db.Lock(ctx, lockKey, options)), context.Canceled)
	<-arrived
	is(t, errorOf(server.Open(t).Lock(t.Context(), lockKey, options)), nil)
}

func TestHolderThatIsCutOffLosesItsLock(t *testing.T) {
	t.Parallel()
	server, ctx := ferritetest.Start(t), t.Context()
	var isCutOff atomic.Bool
	db := open(t, proxy(t, server, func(m *message) {
		if isCutOff.Load() {
			<-m.Done()
		} else {
			m.forward()
		}
	}))
	lock := must(db.Lock(ctx, lockKey, ferrite.LockOptions{TTL: 2 * time.Second}))
	isCutOff.Store(true)
	<-lock.Context().Done()
	is(t, context.Cause(lock.Context()), ferrite.ErrLeaseLost)

	direct := server.Open(t)
	must(direct.Lock(ctx, lockKey, ferrite.LockOptions{TTL: time.Hour}))
	is(t, direct.Run(ctx, func(txn *ferrite.Txn) error {
		txn.Guard(lock)
		txn.Put([]byte("a"), nil)
		return nil
	}), ferrite.ErrLeaseLost)
	is(t, lock.Release(ctx), ferrite.ErrLeaseLost)
}

func TestWaitersGetTheLockInOrderOfArrival(t *testing.T) {
	t.Parallel()
	server, ctx, options := ferritetest.Start(t), t.Context(), ferrite.LockOptions{TTL: time.Hour}
	const waiters = 5
	waiting, served := make(chan struct{}, 100), make(chan int, waiters)
	db := open(t, proxy(t, server, func(m *message) {
		if m.has("ticket") {
			waiting <- struct{}{}
		}
		m.forward()
	}))
	first := must(db.Lock(ctx, lockKey, options))
	for i := range waiters {
		go func() {
			lock := must(db.Lock(ctx, lockKey, options))
			served <- i
			_ = lock.Release(ctx)
		}()
		<-waiting
	}
	// The last request must reach the store.
	time.Sleep(time.Second)
	is(t, first.Release(ctx), nil)
	for i := range waiters {
		equal(t, <-served, i)
	}
	equal(t, len(waiting), 0)
}
