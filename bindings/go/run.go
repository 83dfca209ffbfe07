package ferrite

// Repeats a transaction until it commits.
//
// The first read and the commit of each attempt name the run. The entry node makes those requests wait while other runs have the
// turn, and after repeated conflicts it locks the keys for the next attempt. Neither protects anything, so a run can do without.

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"ferrite/internal/msgpack"
)

const (
	defaultRunTimeout = 30 * time.Second
	// endWaitMax is how long Run waits for the node to pass its turn on.
	endWaitMax = 200 * time.Millisecond
)

type run struct {
	id        uint64
	transport *transport
	// attempts ends when no further attempt may start.
	attempts  context.Context
	firstRead sync.Mutex

	mu           sync.Mutex
	attemptBegan time.Time
	// isKept is true while the node may have state for the run.
	isKept bool
	// isInDoubt is true while a request that has named the run has failed without saying so.
	isInDoubt bool
	hasLost   bool
	// hold names the locks of the current attempt, if it has any.
	hold string
}

// Run calls function in a transaction, and commits it. If function fails, nothing is written, and Run returns its error.
//
// After a conflict or a temporary failure, Run calls function again, so that should have no other effects. At most one attempt
// commits. No attempt starts after the deadline of ctx, or after 30 seconds if it has none.
//
// Runs that compete for a key, or for the head of a range, take turns, also with those of other processes and languages. A
// run that keeps losing on a key locks it before its next attempt.
func (db *DB) Run(ctx context.Context, function func(txn *Txn) error) error {
	attempts := ctx
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		attempts, cancel = context.WithTimeout(ctx, defaultRunTimeout)
		defer cancel()
	}
	r := &run{id: 1 + rand.Uint64N(exactMax), transport: db.transport, attempts: attempts, attemptBegan: time.Now()}
	defer r.end()
	var pause backoff
	for {
		txn := db.Begin()
		txn.snapshot.run = r
		err := function(txn)
		if err == nil {
			if _, err = txn.commit(ctx); !needsNewAttempt(err) {
				return err
			}
		} else if readFailure := txn.abort(); readFailure == nil || errors.Is(err, ErrUndetermined) {
			return err
		}
		conflict := asKind(err, ErrConflict)
		if conflict == nil {
			r.end()
		}
		// Others wait for a run that has the turn or locks.
		if conflict == nil || !conflict.inTurn && conflict.hold == "" {
			pause.wait(attempts)
		}
		if attempts.Err() != nil {
			return gaveUp(attempts, err)
		}
	}
}

// needsNewAttempt reports whether a new transaction can avoid err. That includes the loss of a snapshot to a restore or to GC.
func needsNewAttempt(err error) bool {
	return Retryable(err) || errors.Is(err, ErrTooOld)
}

func (r *run) onFirstRead(needsEnd bool, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.isInDoubt = err != nil; err == nil {
		r.isKept, r.attemptBegan = needsEnd, time.Now()
	}
}

// join names the run in a commit that can conflict. The run is nil outside Run.
func (r *run) join(request *writeRequest) {
	if r == nil || len(request.reads) == 0 || len(request.mutations) == 0 {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if request.run, request.hold, r.hold = r, r.hold, ""; r.isKept {
		request.lane = laneOfRun
	}
}

// onCommit follows a commit that has named the run.
func (r *run) onCommit(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if conflict := asKind(err, ErrConflict); conflict != nil {
		r.isKept, r.hasLost, r.hold = true, true, conflict.hold
	} else if err == nil {
		r.isKept = false
	} else {
		r.isInDoubt = true
	}
}

// took returns how long the function has run since its first read.
func (r *run) took() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return min(time.Since(r.attemptBegan), serverTimeoutMax)
}

// patience returns the time that a request needs for a long queue. The run is nil outside Run.
func (r *run) patience() time.Duration {
	if r == nil {
		return 0
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.hasLost {
		return 0
	}
	return min(rest(r.attempts), serverTimeoutMax)
}

// end passes the turn on and releases the locks, if the node has any. After an error, they expire.
func (r *run) end() {
	r.mu.Lock()
	// A caller that has stopped waiting says nothing about the node, which may have given the run its turn.
	wasKept := r.isKept || r.isInDoubt && r.attempts.Err() != nil
	r.isKept, r.isInDoubt, r.hold = false, false, ""
	if r.mu.Unlock(); !wasKept {
		return
	}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		ending := request{name: "end-run", fields: func(e *msgpack.Encoder) { e.Field("run").Uint(r.id) }}
		_, _ = r.transport.exchange().post(context.Background(), within(r.transport.timeout), ending)
	}()
	select {
	case <-ended:
	case <-time.After(endWaitMax):
	}
}
