package ferrite

// Atomic batches of checks and mutations.

import (
	"context"
	"time"
)

// A Check is a condition on one key, for [DB.Apply]. An expired key is absent.
type Check struct{ wire wireCheck }

// A Mutation is a change of one key, for [DB.Apply].
//
// A counter is a signed 64-bit integer in decimal digits. If its key is absent, [Add], [Min] and [Max] store their operand, and
// only then does it take their expiry.
type Mutation struct{ wire wireMutation }

// An Expiry says when a value expires. A put without one makes the key permanent.
type Expiry func(*wireExpiry)

// Applied is the result of a batch that was committed.
type Applied struct {
	CommitTS uint64
	// Counters has the new value for each Add, Min and Max, in the order of the mutations.
	Counters []int64
}

// Apply commits all mutations if all checks hold, atomically and at most once. Otherwise it fails with [ErrCheckFailed].
// The checks see the state before the mutations, and a key can have one mutation. Concurrent batches do not conflict.
func (db *DB) Apply(ctx context.Context, checks []Check, mutations ...Mutation) (Applied, error) {
	return db.write(ctx, newBatch(checks, mutations...))
}

// Put sets key.
func (db *DB) Put(ctx context.Context, key, value []byte, expiry ...Expiry) error {
	_, err := db.Apply(ctx, nil, Put(key, value, expiry...))
	return err
}

// Delete deletes key if it exists.
func (db *DB) Delete(ctx context.Context, key []byte) error {
	_, err := db.Apply(ctx, nil, Delete(key))
	return err
}

// Exists checks that key has a value.
func Exists(key []byte) Check {
	exists := true
	return Check{wireCheck{Key: newBlob(key), Exists: &exists}}
}

// Absent checks that key has no value.
func Absent(key []byte) Check {
	return Check{wireCheck{Key: newBlob(key), Exists: new(bool)}}
}

// Equals checks that key has this value.
func Equals(key, value []byte) Check {
	return Check{wireCheck{Key: newBlob(key), Value: newBlob(value)}}
}

// Unchanged checks that key exists, and has not been written since the [Entry] with this commit timestamp.
func Unchanged(key []byte, commitTS uint64) Check {
	return Check{wireCheck{Key: newBlob(key), CommitTS: &commitTS}}
}

// AtLeast checks that key is a counter of at least bound. An absent key counts as 0.
func AtLeast(key []byte, bound int64) Check {
	return Check{wireCheck{Key: newBlob(key), AtLeast: &bound}}
}

// AtMost checks that key is a counter of at most bound. An absent key counts as 0.
func AtMost(key []byte, bound int64) Check {
	return Check{wireCheck{Key: newBlob(key), AtMost: &bound}}
}

// Put sets key.
func Put(key, value []byte, expiry ...Expiry) Mutation {
	return Mutation{wireMutation{Op: "put", Key: newBlob(key), Value: newBlob(value), wireExpiry: newExpiry(expiry)}}
}

// Delete deletes key if it exists.
func Delete(key []byte) Mutation {
	return Mutation{wireMutation{Op: "delete", Key: newBlob(key)}}
}

// Add adds amount, which may be negative, to a counter.
func Add(key []byte, amount int64, expiry ...Expiry) Mutation {
	return newCounter("add", key, amount, expiry)
}

// Min lowers a counter to limit if it is greater.
func Min(key []byte, limit int64, expiry ...Expiry) Mutation {
	return newCounter("min", key, limit, expiry)
}

// Max raises a counter to limit if it is less.
func Max(key []byte, limit int64, expiry ...Expiry) Mutation {
	return newCounter("max", key, limit, expiry)
}

// TTL makes a value expire this long after its commit. The write is refused if that is less than a millisecond.
func TTL(ttl time.Duration) Expiry {
	milliseconds := ttl.Milliseconds()
	return func(expiry *wireExpiry) { expiry.TTLMs = &milliseconds }
}

// ExpiresAt makes a value expire at a time of the cluster's clock. As in an [Entry], the zero time means never.
func ExpiresAt(at time.Time) Expiry {
	return func(expiry *wireExpiry) {
		if milliseconds := at.UnixMilli(); !at.IsZero() {
			expiry.ExpiresAtMs = &milliseconds
		}
	}
}

// KeepTTL makes a put keep the expiry of an existing key. Another expiry then applies only if the key is absent.
func KeepTTL() Expiry {
	return func(expiry *wireExpiry) { expiry.KeepTTL = true }
}

func newCounter(op string, key []byte, amount int64, options []Expiry) Mutation {
	expiry := newExpiry(options)
	// Counters always keep their expiry, so the API has no such field for them.
	expiry.KeepTTL = false
	return Mutation{wireMutation{Op: op, Key: newBlob(key), Amount: &amount, wireExpiry: expiry}}
}

func newExpiry(options []Expiry) (expiry wireExpiry) {
	for _, set := range options {
		set(&expiry)
	}
	return expiry
}

func newBatch(checks []Check, mutations ...Mutation) writeRequest {
	return writeRequest{
		checks:    mapped(checks, func(check Check) wireCheck { return check.wire }),
		mutations: mapped(mutations, func(mutation Mutation) wireMutation { return mutation.wire }),
	}
}
