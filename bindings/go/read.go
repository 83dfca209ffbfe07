package ferrite

// Ranges, snapshots and their reads.

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"math"
	"slices"
	"sync/atomic"
	"time"
)

// scanWindowBytes is how far a scan reads ahead of its loop.
const scanWindowBytes = 2 << 20

// batchKeysMax limits the keys of one request.
const batchKeysMax = 4096

// An Entry is a key with its value and the value's metadata.
type Entry struct {
	Key, Value []byte
	// CommitTS is when the value was committed, for [Unchanged]. It is 0 for a transaction's own write.
	CommitTS uint64
	// ExpiresAt is zero if the value never expires. A transaction's own write reports only the option [ExpiresAt].
	ExpiresAt time.Time
}

// A Range has the keys from Start up to but excluding End. An empty End is unbounded, so the zero Range has all keys.
type Range struct {
	Start, End []byte
}

// Prefix returns the range of the keys that begin with prefix.
func Prefix(prefix []byte) Range {
	for i, last := range slices.Backward(prefix) {
		if last != 0xff {
			return Range{prefix, append(prefix[:i:i], last+1)}
		}
	}
	return Range{Start: prefix}
}

// Key returns the range that has only key. Its End is the next possible key.
func Key(key []byte) Range {
	return Range{key, append(slices.Clip(key), 0)}
}

// Contains reports whether key is in the range.
func (r Range) Contains(key []byte) bool {
	return bytes.Compare(r.Start, key) <= 0 && (len(r.End) == 0 || bytes.Compare(key, r.End) < 0)
}

func (r Range) isEmpty() bool {
	return !r.Contains(r.Start)
}

// from returns the part that a scan reads from key on.
func (r Range) from(key []byte, reverse bool) Range {
	if reverse {
		return Range{r.Start, Key(key).End}
	}
	return Range{newBlob(key), r.End}
}

func (r Range) clone() Range {
	return Range{newBlob(r.Start), newBlob(r.End)}
}

// A ScanOption changes what a scan yields.
type ScanOption func(*scanOptions)

type scanOptions struct {
	limit             int64
	reverse, keysOnly bool
}

// Limit ends a scan after count entries.
func Limit(count int) ScanOption {
	return func(options *scanOptions) { options.limit = int64(count) }
}

// Reverse scans from the end of the range to its start.
func Reverse() ScanOption {
	return func(options *scanOptions) { options.reverse = true }
}

// KeysOnly leaves the values empty.
func KeysOnly() ScanOption {
	return func(options *scanOptions) { options.keysOnly = true }
}

func newScanOptions(options []ScanOption) scanOptions {
	all := scanOptions{limit: math.MaxInt64}
	for _, set := range options {
		set(&all)
	}
	return all
}

// A Reader is a [DB], a [Snapshot], a [StaleSnapshot] or a [Txn].
type Reader interface {
	// Get returns the value of key, or ErrNotFound.
	Get(ctx context.Context, key []byte) ([]byte, error)
	// GetEntry is like Get, with the value's metadata.
	GetEntry(ctx context.Context, key []byte) (Entry, error)
	// BatchGet returns the entries of those keys that exist, in key order.
	BatchGet(ctx context.Context, keys ...[]byte) ([]Entry, error)
	// Scan yields the entries of a range in key order, as they were at one moment. An error is its last item.
	Scan(ctx context.Context, keys Range, options ...ScanOption) iter.Seq2[Entry, error]
}

// Get returns the value of key, or [ErrNotFound].
func (db *DB) Get(ctx context.Context, key []byte) ([]byte, error) {
	return db.Snapshot().Get(ctx, key)
}

// GetEntry is like [DB.Get], with the value's metadata.
func (db *DB) GetEntry(ctx context.Context, key []byte) (Entry, error) {
	return db.Snapshot().GetEntry(ctx, key)
}

// BatchGet returns the entries of those keys that exist, in key order.
func (db *DB) BatchGet(ctx context.Context, keys ...[]byte) ([]Entry, error) {
	return db.Snapshot().BatchGet(ctx, keys...)
}

// Scan yields the entries of a range in key order, as they were at the start of the loop. An error is its last item.
func (db *DB) Scan(ctx context.Context, keys Range, options ...ScanOption) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) { db.Snapshot().Scan(ctx, keys, options...)(yield) }
}

// A Snapshot reads the data as it was at one timestamp. It is safe for concurrent use, and needs no closing.
type Snapshot struct {
	db    *DB
	inTxn bool
	// run is nil outside a run.
	run *run
	// ts is 0 until the first read has returned.
	ts atomic.Uint64
}

// Snapshot returns a view of the data at the moment of its first read.
func (db *DB) Snapshot() *Snapshot {
	return &Snapshot{db: db}
}

// SnapshotAt returns a view of the data that was committed at or before ts.
func (db *DB) SnapshotAt(ts uint64) *Snapshot {
	snapshot := db.Snapshot()
	snapshot.ts.Store(ts)
	return snapshot
}

// Timestamp returns the snapshot's timestamp. It counts as a read.
func (s *Snapshot) Timestamp(ctx context.Context) (uint64, error) {
	if s.ts.Load() == 0 {
		ts, err := s.db.Timestamp(ctx)
		if err != nil {
			return 0, err
		}
		s.ts.CompareAndSwap(0, ts)
	}
	return s.ts.Load(), nil
}

// Get implements [Reader].
func (s *Snapshot) Get(ctx context.Context, key []byte) ([]byte, error) {
	entry, err := s.GetEntry(ctx, key)
	return entry.Value, err
}

// GetEntry implements [Reader].
func (s *Snapshot) GetEntry(ctx context.Context, key []byte) (Entry, error) {
	return onlyEntry(s.BatchGet(ctx, key))
}

// BatchGet implements [Reader].
func (s *Snapshot) BatchGet(ctx context.Context, keys ...[]byte) ([]Entry, error) {
	return readFunc(s.read).batchGet(ctx, keys)
}

// Scan implements [Reader].
func (s *Snapshot) Scan(ctx context.Context, keys Range, options ...ScanOption) iter.Seq2[Entry, error] {
	return readFunc(s.read).scan(ctx, keys, newScanOptions(options))
}

// A readFunc sends a request to one snapshot.
type readFunc func(ctx context.Context, request readRequest) (reply, error)

// batchGet reads the keys in parts, which it halves while their entries do not fit in a response.
func (read readFunc) batchGet(ctx context.Context, keys [][]byte) (entries []Entry, _ error) {
	if len(keys) > 1 {
		keys = slices.CompactFunc(slices.SortedFunc(slices.Values(keys), bytes.Compare), bytes.Equal)
	}
	for count := batchKeysMax; len(keys) > 0; {
		count = min(count, len(keys))
		found, err := read(ctx, readRequest{keys: keys[:count]})
		if refused := asKind(err, ErrRefused); refused != nil && refused.Reason == "too_large" && count > 1 {
			count /= 2
			continue
		}
		if err != nil {
			return nil, err
		}
		if keys = keys[count:]; entries == nil {
			entries = found.entries
		} else {
			entries = append(entries, found.entries...)
		}
	}
	return entries, nil
}

// scan continues with a new request if its stream fails.
func (read readFunc) scan(ctx context.Context, keys Range, options scanOptions) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		request := readRequest{scanned: keys.clone(), options: options}
		var stream *exchange
		defer func() { stream.close() }()
		for request.options.limit > 0 && !keys.isEmpty() {
			var page reply
			err := ErrUnavailable
			if stream != nil && ctx.Err() == nil {
				page, err = stream.next(ctx, stream.timeout/2, scanWindowBytes)
			}
			if errors.Is(err, ErrUnavailable) {
				stream.close()
				page, err = read(ctx, request)
				stream = page.stream
			}
			if err != nil {
				yield(Entry{}, err)
				return
			}
			if page.next == nil {
				// The node ends the stream by itself.
				stream = nil
			}
			for _, entry := range page.entries {
				if !yield(entry, nil) {
					return
				}
			}
			if page.next == nil {
				return
			}
			request.scanned = *page.next
			request.options.limit -= int64(len(page.entries))
		}
	}
}

// read lets the first response choose the timestamp. A concurrent read that got another one is repeated.
func (s *Snapshot) read(ctx context.Context, request readRequest) (reply, error) {
	if s.run != nil && s.ts.Load() == 0 {
		// Another read must not choose the timestamp while this one waits for the run's turn.
		s.run.firstRead.Lock()
		defer s.run.firstRead.Unlock()
	}
	for {
		if request.ts, request.inTxn, request.run = s.ts.Load(), s.inTxn, nil; request.ts == 0 {
			request.run = s.run
		}
		response, err := s.db.read(ctx, &request)
		if request.run != nil {
			s.run.onFirstRead(response.needsEnd, err)
		}
		if err != nil {
			return reply{}, err
		}
		if response.ts != 0 && (request.ts != 0 || s.ts.CompareAndSwap(0, response.ts)) {
			return response, nil
		}
		if response.stream.close(); response.ts == 0 {
			return reply{}, newError(ErrConfiguration, "the response has no timestamp: expected an entry port")
		}
	}
}

// read returns the response, or the first page of a scan with its stream.
func (db *DB) read(ctx context.Context, read *readRequest) (response reply, err error) {
	if err := db.checkOpen(); err != nil {
		return reply{}, err
	}
	t, request := db.transport, read.request()
	request.needsToken = t.tokens.isLow(read.inTxn)
	err = t.retry(ctx, func(call context.Context) (err error) {
		x, limit := t.exchange(), halfOfRest(call).atLeast(read.run.patience())
		if read.keys != nil {
			response, err = x.post(call, limit, request)
		} else if _, err = x.begin(ctx, limit, request); err == nil {
			if response, err = x.next(ctx, limit.silence, request.credit); err == nil {
				response.stream = x
			}
		}
		if err != nil {
			x.close()
		}
		return repeatable(err)
	})
	return response, err
}

func onlyEntry(entries []Entry, err error) (Entry, error) {
	if err != nil {
		return Entry{}, err
	}
	if len(entries) == 0 {
		return Entry{}, newError(ErrNotFound, "the key has no value")
	}
	return entries[0], nil
}

func mapped[From, To any](items []From, convert func(From) To) []To {
	converted := slices.Grow([]To(nil), len(items))
	for _, item := range items {
		converted = append(converted, convert(item))
	}
	return converted
}
