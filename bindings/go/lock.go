package ferrite

// Locks, in the protocol that all clients share. crates/client/src/txn/lease.rs explains why it is safe.
//
// The lock's key holds the record "lease:ID:VALUE" with a TTL, where the ID is a timestamp that only one attempt has. A caller
// waits in line until it gets an ID. Acquiring then checks that the key is absent, and commits at most once. Renewing, releasing
// and guarded writes check for the record.

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"sync"
	"time"

	"ferrite/internal/msgpack"
)

const (
	defaultLockTTL    = 10 * time.Second
	lockTTLMin        = 100 * time.Millisecond
	lockTTLMax        = 24 * time.Hour
	lockValueBytesMax = 4096
	renewalsPerTTL    = 5
	// clockJump is how much earlier an election of PD can make keys expire.
	clockJump = 3 * time.Second
	// requestWaitMax is the longest wait in line of one request.
	requestWaitMax = 5 * time.Minute
)

var recordHead = regexp.MustCompile(`^lease:[0-9]+:`)

// LockOptions has the settings of [DB.Lock].
type LockOptions struct {
	// TTL is how long the lock outlives a dead holder, from 100 ms to a day. The default is 10 seconds.
	TTL time.Duration
	// Wait is the time after which no further attempt starts. By default, only the context limits the wait.
	Wait time.Duration
	// Value is what [DB.Holder] returns, such as the address of a leader. It can have 4 KiB.
	Value []byte
}

// A Lock renews itself until it is released or lost. It excludes the holders in all languages.
//
// A process can pause at any moment, and so act after its lock has passed to another. Protect writes to the cluster with
// [Lock.Guard] or [Txn.Guard], and those to other systems with [Lock.Token].
type Lock struct {
	transport   *transport
	key, record []byte
	ttl         time.Duration
	token       uint64
	held        context.Context
	end         context.CancelCauseFunc

	// The clock is read under mu, so that Held never returns true after false.
	mu           sync.Mutex
	trustedUntil time.Time

	release    sync.Once
	releaseErr error
}

// Lock waits until key is free, and acquires it. It also waits while the cluster is unavailable. Waiters are served in order of
// arrival, and a lock is not reentrant. If the time runs out, it fails with [ErrLocked] or [ErrUnavailable].
//
// The context limits only the wait. The lock is held until [Lock.Release]. After an error, anything that the call
// has acquired is released in the background.
func (db *DB) Lock(ctx context.Context, key []byte, options LockOptions) (*Lock, error) {
	ctx, cancel := db.untilClosed(ctx)
	defer cancel(nil)
	var pause backoff
	var last error
	var ticket uint64
	for began := time.Now(); ; {
		// The first request only gets the ticket, which keeps the caller's place if a later one fails.
		wait := requestWaitMax
		if ticket == 0 {
			wait = 0
		} else if options.Wait != 0 {
			wait = min(wait, max(0, options.Wait-time.Since(began)+time.Millisecond))
		}
		lock, err := db.lockWithin(ctx, key, options, &ticket, wait)
		if !Retryable(err) {
			return lock, err
		}
		// An attempt that the deadline has cut short says less than the one before it.
		if last == nil || ctx.Err() == nil {
			last = err
		}
		if options.Wait != 0 && time.Since(began) >= options.Wait {
			return nil, last
		}
		if ticket == 0 || !errors.Is(err, ErrLocked) {
			pause.wait(ctx)
		}
		if ctx.Err() != nil {
			return nil, gaveUp(ctx, last)
		}
	}
}

// TryLock is like [DB.Lock], but fails with [ErrLocked] instead of waiting.
func (db *DB) TryLock(ctx context.Context, key []byte, options LockOptions) (*Lock, error) {
	return db.lockWithin(ctx, key, options, new(uint64), 0)
}

// lockWithin waits in line for up to wait, and then makes one attempt. It sets ticket if that is 0.
func (db *DB) lockWithin(ctx context.Context, key []byte, options LockOptions, ticket *uint64, wait time.Duration) (*Lock, error) {
	ttl := cmp.Or(options.TTL, defaultLockTTL)
	if ttl < lockTTLMin || ttl > lockTTLMax {
		return nil, newError(ErrRefused, "the TTL of a lock is %v: expected 100 ms to 24 h", ttl)
	}
	if size := len(options.Value); size > lockValueBytesMax {
		return nil, newError(ErrRefused, "the value of a lock has %d bytes: expected at most %d", size, lockValueBytesMax)
	}
	id, err := db.awaitLock(ctx, key, ticket, wait)
	if err != nil {
		return nil, err
	}
	record := fmt.Appendf(nil, "lease:%d:%s", id, options.Value)
	lock := &Lock{transport: db.transport, key: bytes.Clone(key), record: record, ttl: ttl}
	sent, err := lock.acquireUnlessCancelled(ctx, db)
	if err != nil {
		return nil, err
	}
	lock.trustedUntil = sent.Add(lock.trusted())
	lock.held, lock.end = context.WithCancelCause(context.WithoutCancel(ctx))
	go lock.keep(sent)
	return lock, nil
}

// awaitLock returns the ID for the record once the key is free for this caller.
func (db *DB) awaitLock(ctx context.Context, key []byte, ticket *uint64, wait time.Duration) (id uint64, err error) {
	if err := db.checkOpen(); err != nil {
		return 0, err
	}
	deadline := time.Now().Add(wait)
	err = db.transport.retry(ctx, func(call context.Context) error {
		wait, limit := max(0, time.Until(deadline)), halfOfRest(call)
		limit.silence += wait
		response, err := db.transport.exchange().post(call, limit, request{name: "await-lock", fields: func(e *msgpack.Encoder) {
			e.Field("key").Binary(key)
			if e.Field("wait_ms").Int(wait.Milliseconds()); *ticket != 0 {
				e.Field("ticket").Uint(*ticket)
			}
		}})
		id, *ticket = response.lockID, cmp.Or(*ticket, response.ticket)
		return repeatable(err)
	})
	if err == nil && id == 0 {
		return 0, locked(key)
	}
	return id, err
}

// Holder returns the Value of a lock's holder, or [ErrNotFound] if the lock is free.
func (db *DB) Holder(ctx context.Context, key []byte) ([]byte, error) {
	record, err := db.Get(ctx, key)
	if err != nil {
		return nil, err
	}
	return recordValue(record)
}

// Token returns the fencing token, which is greater than that of every earlier holder in this cluster.
func (l *Lock) Token() uint64 {
	return l.token
}

// Guard returns a check for [DB.Apply] that holds only while the lock is held.
func (l *Lock) Guard() Check {
	return Equals(l.key, l.record)
}

// Context returns a context that ends when the lock is released or lost. After a loss, [context.Cause] is an [ErrLeaseLost].
func (l *Lock) Context() context.Context {
	return l.held
}

// Held returns false once the lock was released or may be lost, without contacting the cluster. True is only advice.
func (l *Lock) Held() bool {
	return l.ifHeld(func() {})
}

// Release stops the renewals and frees the lock. It fails with [ErrLeaseLost] if the lock had been lost. After another error, the
// lock is free within its TTL. Further calls return the same result.
//
// So that it can be deferred, it ignores the end of ctx. It takes at most the database's timeout or the lock's TTL.
func (l *Lock) Release(ctx context.Context) error {
	l.release.Do(func() {
		l.releaseErr = leaseLost(l.key)
		if l.ifHeld(func() { l.end(nil) }) {
			l.releaseErr = l.delete(ctx)
		}
	})
	return l.releaseErr
}

// acquireUnlessCancelled lets a cancelled acquisition end before it cleans up. Otherwise the delete could overtake the put.
func (l *Lock) acquireUnlessCancelled(ctx context.Context, db *DB) (time.Time, error) {
	var sent time.Time
	result := make(chan error)
	go func() {
		var err error
		sent, err = l.acquire(context.WithoutCancel(ctx), db)
		select {
		case result <- err:
		case <-ctx.Done():
			if err == nil {
				l.cleanUp(ctx, nil)
			}
		}
	}()
	select {
	case err := <-result:
		return sent, err
	case <-ctx.Done():
		return time.Time{}, gaveUp(ctx, newError(ErrUnavailable, "acquire the lock: no response in time"))
	}
}

// acquire returns when the last successful put was sent. A TTL counts from its commit, which is later.
func (l *Lock) acquire(ctx context.Context, db *DB) (time.Time, error) {
	sent := time.Now()
	applied, err := db.write(ctx, l.putIf(Absent(l.key)))
	if failed := asKind(err, ErrCheckFailed); failed != nil && failed.Current != nil {
		return sent, taken(l.key, failed.Current.Value)
	}
	if err != nil && !errors.Is(err, ErrUndetermined) {
		return sent, err
	}
	if err == nil && time.Since(sent) > l.trusted()/2 {
		// The response was slow, so the key may have expired already.
		sent, err = l.renew(ctx, time.Now().Add(l.trusted()))
	}
	if err != nil {
		// Nobody holds this record, so at worst it blocks the key for its TTL.
		go l.cleanUp(ctx, asKind(err, ErrUndetermined))
		return sent, newError(ErrUnavailable, "acquire the lock: %v", err)
	}
	l.token = applied.CommitTS
	return sent, nil
}

// keep renews the lock until it ends. A loss is final, even if a renewal succeeds later.
func (l *Lock) keep(sent time.Time) {
	for sleep(l.held, time.Until(sent.Add(l.ttl/renewalsPerTTL))) {
		var err error
		if sent, err = l.renew(l.held, sent.Add(l.trusted())); err != nil {
			l.end(leaseLost(l.key))
		}
		l.ifHeld(func() { l.trustedUntil = sent.Add(l.trusted()) })
	}
	if errors.Is(context.Cause(l.held), ErrLeaseLost) {
		l.cleanUp(l.held, nil)
	}
}

// renew returns when a successful renewal was sent. It fails if the record is gone, or at the deadline.
func (l *Lock) renew(ctx context.Context, deadline time.Time) (time.Time, error) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	var pause backoff
	renewal := l.putIf(l.Guard())
	renewal.lane = laneUrgent
	for {
		sent := time.Now()
		_, err := l.transport.send(ctx, within(min(halfOfRest(ctx).silence, l.transport.timeout)), renewal)
		if err == nil && time.Now().After(deadline) {
			// After a pause of this process, the response can overtake the timer.
			return sent, context.DeadlineExceeded
		}
		if err == nil || errors.Is(err, ErrCheckFailed) || !pause.wait(ctx) {
			return sent, err
		}
	}
}

// cleanUp frees the key, so that others need not wait for its expiry. An acquisition in doubt could apply after the delete.
func (l *Lock) cleanUp(ctx context.Context, doubt *Error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), l.ttl)
	defer cancel()
	attempt := func() error {
		if doubt != nil && doubt.Token != "" {
			if _, err := l.transport.outcome(ctx, doubt.Token); Retryable(err) {
				return err
			}
		}
		return l.delete(ctx)
	}
	var pause backoff
	for Retryable(attempt()) && pause.wait(ctx) {
	}
}

func (l *Lock) delete(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), l.ttl)
	defer cancel()
	mayBeDeleted := false
	return l.transport.retry(ctx, func(ctx context.Context) error {
		_, err := l.transport.send(ctx, halfOfRest(ctx), newBatch([]Check{l.Guard()}, Delete(l.key)))
		switch {
		case errors.Is(err, ErrUndetermined):
			mayBeDeleted = true
		case errors.Is(err, ErrCheckFailed) && mayBeDeleted:
			return nil
		case errors.Is(err, ErrCheckFailed):
			return leaseLost(l.key)
		}
		return repeatable(err)
	})
}

// ifHeld calls action and returns true if the lock is held. A lock whose time has passed is lost instead.
func (l *Lock) ifHeld(action func()) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !time.Now().Before(l.trustedUntil) {
		l.end(leaseLost(l.key))
	}
	if l.held.Err() != nil {
		return false
	}
	action()
	return true
}

// trusted returns how long the lock counts as held after a successful put was sent.
func (l *Lock) trusted() time.Duration {
	return l.ttl - min(clockJump, l.ttl*3/10)
}

func (l *Lock) putIf(check Check) writeRequest {
	return newBatch([]Check{check}, Put(l.key, l.record, TTL(l.ttl)))
}

func recordValue(record []byte) ([]byte, error) {
	head := recordHead.Find(record)
	if head == nil {
		return nil, newError(ErrRefused, "the key of the lock holds a value that is not a lease: give the lock a key of its own")
	}
	return record[len(head):], nil
}

// taken returns the error of an attempt that has found record in the key.
func taken(key, record []byte) error {
	if _, err := recordValue(record); err != nil {
		return err
	}
	return locked(key)
}

func locked(key []byte) error {
	return &Error{Kind: ErrLocked, Message: "the lock has another holder", Key: bytes.Clone(key)}
}

func leaseLost(key []byte) error {
	return &Error{Kind: ErrLeaseLost, Message: "the lock is no longer held", Key: bytes.Clone(key)}
}
