package ferrite

import (
	"context"
	"iter"
	"sync/atomic"
	"time"
)

// A StaleSnapshot reads the recovery point of a standby or a fenced cluster. It is safe for concurrent use, and needs no closing.
type StaleSnapshot struct {
	db   *DB
	keys Range
	// point is nil until the first read.
	point atomic.Pointer[recoveryPoint]
}

type recoveryPoint struct {
	snapshot string
	timeMs   int64
}

// StaleSnapshot returns the latest view of keys that a standby or a fenced cluster serves at its first read, or the present on a
// primary. It rejects reads of other keys.
func (db *DB) StaleSnapshot(keys Range) *StaleSnapshot {
	return &StaleSnapshot{db: db, keys: keys.clone()}
}

// StaleTime returns when the primary had this state, or the zero time on a primary. It counts as a read.
func (s *StaleSnapshot) StaleTime(ctx context.Context) (time.Time, error) {
	point, err := s.recoveryPoint(ctx)
	if err != nil || point.timeMs == 0 {
		return time.Time{}, err
	}
	return time.UnixMilli(point.timeMs), nil
}

// Get implements [Reader].
func (s *StaleSnapshot) Get(ctx context.Context, key []byte) ([]byte, error) {
	entry, err := s.GetEntry(ctx, key)
	return entry.Value, err
}

// GetEntry implements [Reader].
func (s *StaleSnapshot) GetEntry(ctx context.Context, key []byte) (Entry, error) {
	return onlyEntry(s.BatchGet(ctx, key))
}

// BatchGet implements [Reader].
func (s *StaleSnapshot) BatchGet(ctx context.Context, keys ...[]byte) ([]Entry, error) {
	return readFunc(s.read).batchGet(ctx, keys)
}

// Scan implements [Reader].
func (s *StaleSnapshot) Scan(ctx context.Context, keys Range, options ...ScanOption) iter.Seq2[Entry, error] {
	return readFunc(s.read).scan(ctx, keys, newScanOptions(options))
}

func (s *StaleSnapshot) read(ctx context.Context, request readRequest) (reply, error) {
	point, err := s.recoveryPoint(ctx)
	if err != nil {
		return reply{}, err
	}
	request.staleSnapshot = point.snapshot
	return s.db.read(ctx, &request)
}

func (s *StaleSnapshot) recoveryPoint(ctx context.Context) (*recoveryPoint, error) {
	if s.point.Load() == nil {
		response, err := s.db.call(ctx, request{name: "stale-snapshot", fields: s.keys.encode})
		if err != nil {
			return nil, err
		}
		s.point.CompareAndSwap(nil, &response.point)
	}
	return s.point.Load(), nil
}
