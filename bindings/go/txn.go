package ferrite

// Serializable transactions. The client reads from one snapshot and keeps its writes. The commit sends them with the keys and
// ranges that were read, and succeeds only if those are unchanged. No node holds anything before that.

import (
	"bytes"
	"context"
	"iter"
	"maps"
	"math"
	"slices"
	"sync"
	"time"
)

// A Txn is a serializable transaction, whose reads see its own writes. Goroutines can share it, but must finish before it ends:
// after that, reads fail with [ErrClosed], and writes panic.
type Txn struct {
	snapshot *Snapshot

	mu        sync.Mutex
	ended     bool
	readKeys  map[string]bool
	scans     []*scanned
	scansByID map[scanID]*scanned
	writes    map[string]wireMutation
	guards    []wireCheck
	// readFailure is the last error of a read that a new attempt can avoid.
	readFailure error
}

// scanned is the progress of all scans of one range in one direction.
type scanned struct {
	whole     Range
	isReverse bool
	// reached is the part on which the transaction depends.
	reached Range
	// unhidden leaves out the first stored entries if the transaction has overwritten them, so that no scan reads them again.
	unhidden Range
}

type scanID struct {
	start, end string
	reverse    bool
}

// Begin returns a transaction that you commit yourself, without retries. It reads the data at the moment of its first read.
func (db *DB) Begin() *Txn {
	return &Txn{
		snapshot:  &Snapshot{db: db, inTxn: true},
		readKeys:  map[string]bool{},
		scansByID: map[scanID]*scanned{},
		writes:    map[string]wireMutation{},
	}
}

// Commit ends a transaction from [DB.Begin]. It returns the commit timestamp, which is 0 if there were no writes or guards.
func (t *Txn) Commit(ctx context.Context) (uint64, error) {
	if t.snapshot.run != nil {
		return 0, newError(ErrConfiguration, "Run commits its transaction itself: return nil from the function instead")
	}
	return t.commit(ctx)
}

// Rollback ends the transaction without a commit, unless it has ended. To forget a transaction has the same effect.
func (t *Txn) Rollback() {
	_ = t.abort()
}

// Timestamp returns the timestamp at which the transaction reads.
func (t *Txn) Timestamp(ctx context.Context) (uint64, error) {
	ts, err := t.snapshot.Timestamp(ctx)
	return ts, t.afterRead(err, func() {})
}

// Get implements [Reader].
func (t *Txn) Get(ctx context.Context, key []byte) ([]byte, error) {
	entry, err := t.GetEntry(ctx, key)
	return entry.Value, err
}

// GetEntry implements [Reader].
func (t *Txn) GetEntry(ctx context.Context, key []byte) (Entry, error) {
	return onlyEntry(t.BatchGet(ctx, key))
}

// BatchGet implements [Reader].
func (t *Txn) BatchGet(ctx context.Context, keys ...[]byte) ([]Entry, error) {
	var own []Entry
	var unwritten [][]byte
	err := t.whileOpen(func() {
		for _, key := range keys {
			if write, isWritten := t.writes[string(key)]; !isWritten {
				unwritten = append(unwritten, key)
			} else if write.Value != nil {
				own = append(own, write.entry(false))
			}
		}
	})
	if err != nil {
		return nil, err
	}
	entries, err := t.snapshot.BatchGet(ctx, unwritten...)
	err = t.afterRead(err, func() {
		for _, key := range unwritten {
			t.readKeys[string(key)] = true
		}
	})
	if err != nil {
		return nil, err
	}
	entries = append(entries, own...)
	slices.SortFunc(entries, func(a, b Entry) int { return bytes.Compare(a.Key, b.Key) })
	return slices.CompactFunc(entries, func(a, b Entry) bool { return bytes.Equal(a.Key, b.Key) }), nil
}

// Scan implements [Reader]. It sees the writes that were made before the loop. Only the part of the range that the loop has
// reached can cause a conflict.
func (t *Txn) Scan(ctx context.Context, keys Range, options ...ScanOption) iter.Seq2[Entry, error] {
	all := newScanOptions(options)
	return func(yield func(Entry, error) bool) {
		if keys.isEmpty() || all.limit <= 0 {
			return
		}
		whole, left := keys.clone(), all.limit
		id := scanID{string(keys.Start), string(keys.End), all.reverse}
		for entry, err := range t.merge(ctx, id, whole, all) {
			part := Range{whole.Start, Key(entry.Key).End}
			if all.reverse {
				part = Range{newBlob(entry.Key), whole.End}
			}
			if err := t.afterRead(err, func() { t.reach(id, whole, part) }); err != nil {
				yield(Entry{}, err)
				return
			}
			if left--; !yield(entry, nil) || left == 0 {
				return
			}
		}
		if err := t.whileOpen(func() { t.reach(id, whole, whole) }); err != nil {
			yield(Entry{}, err)
		}
	}
}

// reach notes that a scan of whole has revealed part, which begins where the scan does.
func (t *Txn) reach(id scanID, whole, part Range) {
	scan := t.scansByID[id]
	if scan == nil {
		scan = &scanned{whole: whole, isReverse: id.reverse, reached: part, unhidden: whole}
		t.scans, t.scansByID[id] = append(t.scans, scan), scan
	}
	if bytes.Compare(part.Start, scan.reached.Start) < 0 || len(scan.reached.End) > 0 && part.Contains(scan.reached.End) {
		scan.reached = part
	}
}

// Put sets key at the commit.
func (t *Txn) Put(key, value []byte, expiry ...Expiry) {
	put := Put(key, value, expiry...).wire
	t.mustBeOpen(func() {
		// The expiry to keep is that of the transaction's own write, which the server never sees.
		if earlier, isWritten := t.writes[string(key)]; isWritten && put.KeepTTL {
			if put.KeepTTL = false; earlier.Value != nil {
				put.wireExpiry = earlier.wireExpiry
			}
		}
		t.writes[string(key)] = put
	})
}

// Delete deletes key at the commit, if it exists.
func (t *Txn) Delete(key []byte) {
	t.mustBeOpen(func() { t.writes[string(key)] = Delete(key).wire })
}

// DeleteRange deletes the keys that a scan would yield, and returns their number. After an error, it has deleted none.
func (t *Txn) DeleteRange(ctx context.Context, keys Range) (int, error) {
	deletes := map[string]wireMutation{}
	for entry, err := range t.Scan(ctx, keys, KeysOnly()) {
		if err != nil {
			return 0, err
		}
		deletes[string(entry.Key)] = Delete(entry.Key).wire
	}
	return len(deletes), t.whileOpen(func() { maps.Copy(t.writes, deletes) })
}

// Guard lets the transaction commit only while lock is held. Otherwise the commit fails with [ErrLeaseLost].
func (t *Txn) Guard(lock *Lock) {
	t.mustBeOpen(func() { t.guards = append(t.guards, lock.Guard().wire) })
}

func (t *Txn) commit(ctx context.Context) (uint64, error) {
	// After this, no other goroutine uses the reads and writes.
	if err := t.whileOpen(func() { t.ended = true }); err != nil || len(t.writes)+len(t.guards) == 0 {
		return 0, err
	}
	request := writeRequest{checks: t.guards, mutations: t.writesIn(Range{}), ts: t.snapshot.ts.Load()}
	request.reads = mapped(t.scans, func(scan *scanned) wireRead { return wireRead{scan: scan} })
	for key := range t.readKeys {
		request.reads = append(request.reads, wireRead{key: []byte(key)})
	}
	t.snapshot.run.join(&request)
	applied, err := t.snapshot.db.write(ctx, request)
	if request.run != nil {
		request.run.onCommit(err)
	}
	if failed := asKind(err, ErrCheckFailed); failed != nil {
		return 0, leaseLost(failed.Key)
	}
	return applied.CommitTS, err
}

// abort ends the transaction, and returns its readFailure.
func (t *Txn) abort() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.ended = true
	return t.readFailure
}

// merge yields the stored entries of a range with the transaction's own writes. Only the first options.limit entries are valid.
func (t *Txn) merge(ctx context.Context, id scanID, keys Range, options scanOptions) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		var own []wireMutation
		var earlier *scanned
		unhidden := keys
		err := t.whileOpen(func() {
			if earlier = t.scansByID[id]; earlier != nil {
				unhidden = earlier.unhidden
			}
			own = t.writesWhere(func(write wireMutation) bool {
				return unhidden.Contains(write.Key) || write.Value != nil && keys.Contains(write.Key)
			})
		})
		if err != nil {
			yield(Entry{}, err)
			return
		}
		direction := 1
		if options.reverse {
			direction = -1
			slices.Reverse(own)
		}
		yieldOwn := func() bool {
			write := own[0]
			own = own[1:]
			return write.Value == nil || yield(write.entry(options.keysOnly), nil)
		}
		// Each write can hide one stored entry.
		options.limit = min(options.limit, math.MaxInt64-int64(len(own))) + int64(len(own))
		for stored, err := range readFunc(t.snapshot.read).scan(ctx, unhidden, options) {
			if err != nil {
				yield(Entry{}, err)
				return
			}
			isHidden := false
			for len(own) > 0 && direction*bytes.Compare(own[0].Key, stored.Key) <= 0 {
				if isHidden = bytes.Equal(own[0].Key, stored.Key); !yieldOwn() {
					return
				}
			}
			if !isHidden && earlier != nil {
				_ = t.whileOpen(func() { earlier.unhidden = keys.from(stored.Key, options.reverse) })
				earlier = nil
			}
			if !isHidden && !yield(stored, nil) {
				return
			}
		}
		for len(own) > 0 {
			if !yieldOwn() {
				return
			}
		}
	}
}

// writesIn returns the transaction's writes to a range, in key order.
func (t *Txn) writesIn(keys Range) []wireMutation {
	return t.writesWhere(func(write wireMutation) bool { return keys.Contains(write.Key) })
}

func (t *Txn) writesWhere(isWanted func(wireMutation) bool) (writes []wireMutation) {
	for _, write := range t.writes {
		if isWanted(write) {
			writes = append(writes, write)
		}
	}
	slices.SortFunc(writes, func(a, b wireMutation) int { return bytes.Compare(a.Key, b.Key) })
	return writes
}

// afterRead calls record under the lock if a read has succeeded. The caller may reveal what it has read only after that.
func (t *Txn) afterRead(err error, record func()) error {
	if err == nil {
		return t.whileOpen(record)
	}
	if needsNewAttempt(err) {
		_ = t.whileOpen(func() { t.readFailure = err })
	}
	return err
}

func (t *Txn) whileOpen(action func()) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.ended {
		return newError(ErrClosed, "the transaction has ended")
	}
	action()
	return nil
}

// mustBeOpen is for writes, which must not be lost silently.
func (t *Txn) mustBeOpen(action func()) {
	if err := t.whileOpen(action); err != nil {
		panic(err)
	}
}

// entry returns a copy of an uncommitted put.
func (m wireMutation) entry(keysOnly bool) Entry {
	entry := Entry{Key: newBlob(m.Key), Value: []byte{}}
	if !keysOnly {
		entry.Value = newBlob(m.Value)
	}
	if m.ExpiresAtMs != nil && !m.KeepTTL {
		entry.ExpiresAt = time.UnixMilli(*m.ExpiresAtMs)
	}
	return entry
}
