package ferrite

// Commits a write at most once.
//
// A write is sent again only if its earlier attempt can never commit. If the server does not know that, it returns a token, which
// the route "outcome" settles. A lost response has no token, so an attempt can carry a marker: a new key that it requires to be
// absent, and sets to "committed". To settle the attempt, the client tries to create that key itself, as "rolled back". Only one
// of the two can succeed, in whichever order they arrive, and the key's value then tells which.

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"
)

const (
	markerTTL        = time.Hour
	markerCommitted  = "committed"
	markerRolledBack = "rolled back"
	// The key comes first, so that a token which is cut off cannot name another one.
	markerTokenFormat = "marker-%x-%d"
)

// An Outcome is the final state of a write that was undetermined.
type Outcome struct {
	// Committed is false if the write never takes effect.
	Committed bool
	CommitTS  uint64
}

// Outcome settles a write by the Token of its [ErrUndetermined]. Unless it is committed, this rolls it back permanently. It is safe
// to repeat. After [ErrTooOld] the outcome stays unknown, as it can for a marker after 30 minutes.
func (db *DB) Outcome(ctx context.Context, token string) (Outcome, error) {
	if err := db.checkOpen(); err != nil {
		return Outcome{}, err
	}
	return db.transport.outcome(ctx, token)
}

// write adds markers unless markerPrefix is empty.
func (db *DB) write(ctx context.Context, request writeRequest, markerPrefix []byte) (applied Applied, err error) {
	if err := db.checkOpen(); err != nil {
		return Applied{}, err
	}
	t := db.transport
	err = t.retry(ctx, func(call context.Context) (err error) {
		switch {
		case len(request.Mutations) == 0:
			applied, err = t.send(call, halfOfRest(call), request)
			return repeatable(err)
		case len(markerPrefix) == 0:
			applied, err = t.send(call, allOfRest(call), request)
		default:
			applied, err = t.sendMarked(call, request, slices.Concat(markerPrefix, []byte(rand.Text())))
		}
		if doubt := asKind(err, ErrUndetermined); doubt != nil && doubt.Token != "" {
			applied, err = db.settle(ctx, request, doubt)
		}
		if errors.Is(err, ErrConflict) && len(request.Reads) == 0 {
			return repeatable(err)
		}
		return err
	})
	return applied, err
}

// send makes one attempt.
func (t *transport) send(ctx context.Context, limit limits, request writeRequest) (Applied, error) {
	var response writeResponse
	err := t.post(ctx, limit, request.route(), request, &response)
	if failed := asKind(err, ErrCheckFailed); failed != nil && uint(failed.Check) < uint(len(request.Checks)) {
		check := request.Checks[failed.Check]
		failed.Key = newBlob(check.Key)
		if recordHead.Match(check.Value) {
			failed.also = ErrLeaseLost
		}
	}
	if err != nil {
		return Applied{}, err
	}
	applied := Applied{CommitTS: response.CommitTS}
	for _, digits := range response.Counters {
		counter, invalid := digits.Int64()
		applied.Counters, err = append(applied.Counters, counter), cmp.Or(err, invalid)
	}
	if err != nil || applied.CommitTS == 0 {
		return Applied{}, newError(ErrUndetermined, "the response is not that of an entry port")
	}
	return applied, nil
}

// sendMarked makes one attempt. The marker comes last, so that errors name the positions of the caller's checks and mutations.
func (t *transport) sendMarked(ctx context.Context, request writeRequest, marker []byte) (Applied, error) {
	token, mark := fmt.Sprintf(markerTokenFormat, marker, time.Now().Unix()), createMarker(marker, markerCommitted)
	request.Checks, request.Mutations = slices.Concat(request.Checks, mark.Checks), slices.Concat(request.Mutations, mark.Mutations)
	applied, err := t.send(ctx, halfOfRest(ctx), request)
	if failed := asKind(err, ErrCheckFailed); failed != nil && failed.Check == len(request.Checks)-1 {
		err = newError(ErrUndetermined, "the request has arrived twice: do not let a proxy repeat requests")
	}
	if doubt := asKind(err, ErrUndetermined); doubt != nil {
		doubt.Token = cmp.Or(doubt.Token, token)
	}
	return applied, err
}

// settle returns the result of an undetermined attempt, or ErrUnavailable if that is rolled back.
func (db *DB) settle(ctx context.Context, request writeRequest, doubt *Error) (Applied, error) {
	ctx, cancel := context.WithTimeout(ctx, db.transport.timeout)
	defer cancel()
	outcome, err := db.transport.outcome(ctx, doubt.Token)
	if err != nil {
		doubt.Message += fmt.Sprintf("; settle the write: %v", err)
		return Applied{}, doubt
	}
	if !outcome.Committed {
		return Applied{}, newError(ErrUnavailable, "the write was rolled back after its attempt had ended with %q", doubt.Message)
	}
	counters, err := readCounters(ctx, db.SnapshotAt(outcome.CommitTS), request.Mutations)
	if err != nil {
		// Every other kind would tell the caller that nothing was written.
		doubt.Message = fmt.Sprintf("the batch is committed, but its counters are unknown: %v", err)
		return Applied{}, doubt
	}
	return Applied{CommitTS: outcome.CommitTS, Counters: counters}, nil
}

// readCounters returns the counters of a batch from the snapshot of its commit.
func readCounters(ctx context.Context, committed *Snapshot, mutations []wireMutation) (counters []int64, err error) {
	mutations = slices.DeleteFunc(slices.Clone(mutations), func(mutation wireMutation) bool { return mutation.Amount == nil })
	entries, err := committed.BatchGet(ctx, mapped(mutations, func(mutation wireMutation) []byte { return mutation.Key })...)
	if err != nil {
		return nil, err
	}
	values := map[string][]byte{}
	for _, entry := range entries {
		values[string(entry.Key)] = entry.Value
	}
	for _, mutation := range mutations {
		// A counter is absent only if the batch has created it with an expiry in the past.
		counter := *mutation.Amount
		if value, exists := values[string(mutation.Key)]; exists {
			if counter, err = strconv.ParseInt(string(value), 10, 64); err != nil {
				return nil, err
			}
		}
		counters = append(counters, counter)
	}
	return counters, nil
}

func (t *transport) outcome(ctx context.Context, token string) (Outcome, error) {
	var sent int64
	var marker []byte
	if _, err := fmt.Sscanf(token, markerTokenFormat, &marker, &sent); err == nil {
		return t.markerOutcome(ctx, marker, time.Unix(sent, 0))
	}
	var response struct {
		Outcome  string `json:"outcome"`
		CommitTS uint64 `json:"commit_ts,string"`
	}
	if err := t.call(ctx, "outcome", map[string]string{"token": token}, &response); err != nil {
		return Outcome{}, err
	}
	if response.Outcome != "committed" && response.Outcome != "rolled_back" {
		return Outcome{}, newError(ErrTooOld, "the record of the write is gone: read the keys to find out")
	}
	return Outcome{Committed: response.Outcome == "committed", CommitTS: response.CommitTS}, nil
}

func (t *transport) markerOutcome(ctx context.Context, marker []byte, sent time.Time) (Outcome, error) {
	err := t.retry(ctx, func(ctx context.Context) error {
		_, err := t.send(ctx, halfOfRest(ctx), createMarker(marker, markerRolledBack))
		return repeatable(err)
	})
	if found := asKind(err, ErrCheckFailed); found != nil && found.Current != nil {
		if string(found.Current.Value) == markerCommitted {
			return Outcome{Committed: true, CommitTS: found.Current.CommitTS}, nil
		}
	} else if err != nil {
		return Outcome{}, err
	}
	// The time is read last, because the process may have paused. The margin allows for clocks that jump.
	if time.Since(sent).Abs() > markerTTL/2 {
		return Outcome{}, newError(ErrTooOld, "the marker of the write may have expired: read the keys to find out")
	}
	return Outcome{}, nil
}

func createMarker(marker []byte, state string) writeRequest {
	return newBatch([]Check{Absent(marker)}, Put(marker, []byte(state), TTL(markerTTL)))
}
