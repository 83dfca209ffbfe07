package ferrite

// Repeats a transaction until it commits, and decides when it waits for a turn: before its first read or its first commit if its
// subject is hot, and otherwise after a conflict. A subject is a key that it reads and writes, or the point from which it scans, if it
// writes within the result.

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

const (
	defaultRunTimeout = 30 * time.Second
	// The most scans, and the most keys, that count as subjects.
	subjectsMax = 32
	// A term has time for several attempts, because the first may lose to a client that has yet to notice the queue.
	attemptsPerTerm = 3
	// After this many conflicts, a run also waits for the turn of what it only reads.
	readConflictsMax = 3
)

// A seat has the turn of one run.
type seat struct {
	turns *turns
	// attempts ends when no further attempt may start.
	attempts     context.Context
	attemptBegan time.Time
	conflicts    int
	turn         *turn
	// losses counts the conflicts on each key.
	losses map[string]int
	// hold names the locks of the current attempt, if it has any.
	hold string

	// firstRead is done by the end of the first attempt. After that, only the run's goroutine uses the seat.
	firstRead sync.Once
	// hotRead is the hot subject of the first read, if it had one.
	hotRead *string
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
	seat := &seat{turns: db.turns, attempts: attempts, losses: map[string]int{}}
	defer seat.leave()
	defer seat.releaseHold()
	var pause backoff
	for isFirst := true; ; isFirst = false {
		txn := db.Begin()
		txn.seat, seat.attemptBegan = seat, time.Now()
		err := function(txn)
		if err == nil {
			if isFirst && !seat.beforeCommit(txn.subjects()) {
				// The function may have rolled back, which is final.
				if err := txn.whileOpen(func() { txn.ended = true }); err != nil {
					return err
				}
				continue
			}
			if _, err = txn.commit(ctx); !needsNewAttempt(err) {
				return err
			}
		} else if readFailure := txn.abort(); readFailure == nil || errors.Is(err, ErrUndetermined) {
			return err
		}
		seat.releaseHold()
		conflict := asKind(err, ErrConflict)
		if conflict == nil {
			seat.leave()
		} else if seat.turn != nil {
			// The others would wait for a long pause too.
			pause = backoff{}
		}
		if pause.wait(attempts) && conflict != nil {
			seat.afterConflict(txn, conflict.Key)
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

// beforeRead precedes a read of keys, or a scan from a key. The seat is nil outside a run.
func (s *seat) beforeRead(ctx context.Context, keys ...[]byte) {
	if s == nil || len(keys) == 0 {
		return
	}
	s.firstRead.Do(func() {
		subjects := mapped(keys[:min(len(keys), subjectsMax)], func(key []byte) string { return string(key) })
		if i, hasReaders := s.turns.heat.firstHot(subjects); i >= 0 {
			if s.hotRead = &subjects[i]; !hasReaders {
				s.wait(ctx, subjects[i])
			}
		}
	})
}

// beforeCommit returns false if the attempt has waited for other runs, so that its commit would conflict.
func (s *seat) beforeCommit(subjects []string) bool {
	if s.onFunctionEnd(subjects); s.holdsOneOf(subjects) {
		return true
	}
	if i, _ := s.turns.heat.firstHot(subjects); i >= 0 {
		return !s.wait(s.attempts, subjects[i])
	}
	for _, subject := range subjects {
		if s.turns.heat.onCommit(subject, time.Since(s.attemptBegan)) {
			close(s.turns.enter(subject, termMin).ended)
		}
	}
	return true
}

// afterConflict waits for the turn of the next attempt. key is nil if it is not known.
func (s *seat) afterConflict(txn *Txn, key []byte) {
	subjects, lost := txn.subjects(), txn.subjectOf(key)
	s.onFunctionEnd(subjects)
	if s.conflicts++; key != nil {
		s.losses[string(key)]++
	}
	attempt := time.Since(s.attemptBegan)
	defer s.holdLostKeys(attempt)
	// A key that is only written is often derived from a subject, such as a log entry under the next number of a counter.
	_, isWritten := txn.writes[string(key)]
	isDerived := isWritten && s.losses[string(key)] == 1
	hot, _ := s.turns.heat.firstHot(subjects)
	switch {
	case hot >= 0 && s.turn == nil:
		s.wait(s.attempts, subjects[hot])
	case key != nil && (slices.Contains(subjects, lost) || s.conflicts >= readConflictsMax && !isDerived):
		s.wait(s.attempts, lost)
	case s.holdsOneOf(subjects):
		s.wait(s.attempts, s.turn.subject)
	case (key == nil || isDerived) && len(subjects) > 0:
		s.wait(s.attempts, subjects[0])
	}
}

// leave passes the turn on, if the run has one.
func (s *seat) leave() {
	if s.onFunctionEnd(nil); s.turn != nil {
		s.turn.end()
		s.turn = nil
	}
}

func (s *seat) onFunctionEnd(subjects []string) {
	s.firstRead.Do(func() {})
	if s.hotRead != nil && !slices.Contains(subjects, *s.hotRead) {
		s.turns.heat.onReader(*s.hotRead)
	}
	s.hotRead = nil
}

func (s *seat) holdsOneOf(subjects []string) bool {
	return s.turn != nil && slices.Contains(subjects, s.turn.subject)
}

// wait takes at most half of the time that is left. It returns true if the run gets the turn after another run.
func (s *seat) wait(ctx context.Context, subject string) bool {
	if s.turn != nil {
		if s.turn.subject == subject && !isClosed(s.turn.passedOn) {
			return false
		}
		close(s.turn.ended)
	}
	left := rest(s.attempts)
	if _, hasDeadline := ctx.Deadline(); hasDeadline {
		left = min(left, rest(ctx))
	}
	ctx, cancel := context.WithTimeout(ctx, left/2)
	defer cancel()
	s.turn = s.turns.enter(subject, termAfter(time.Since(s.attemptBegan)))
	select {
	case <-s.turn.granted:
	case <-ctx.Done():
		close(s.turn.ended)
		s.turn = nil
	}
	s.attemptBegan = time.Now()
	return s.turn != nil && s.turn.hasWaited
}

func termAfter(attempt time.Duration) time.Duration {
	return min(termMin+attemptsPerTerm*attempt, termMax)
}

// subjects returns those of scans first.
func (t *Txn) subjects() (subjects []string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, scan := range t.scans[:min(len(t.scans), subjectsMax)] {
		if len(t.writesIn(scan.reached)) > 0 {
			subjects = append(subjects, scan.subject)
		}
	}
	var keys []string
	for key := range t.writes {
		if t.readKeys[key] {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return append(subjects, keys[:min(len(keys), subjectsMax)]...)
}

// subjectOf returns the subject through which a transaction that has ended read key.
func (t *Txn) subjectOf(key []byte) string {
	if i := slices.IndexFunc(t.scans, func(scan *scanned) bool { return scan.reached.Contains(key) }); i >= 0 {
		return t.scans[i].subject
	}
	return string(key)
}
