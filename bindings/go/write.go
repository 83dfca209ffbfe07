package ferrite

// Commits a write at most once.
//
// A write is sent again only if its earlier attempt can never commit. Each attempt has a commit token before it is sent. If its
// outcome is unknown, the route "outcome" either finds its commit or prevents it, even if the request is still on its way.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"ferrite/internal/msgpack"
)

// An Outcome is the final state of a write that was undetermined.
type Outcome struct {
	// Committed is false if the write never takes effect.
	Committed bool
	CommitTS  uint64
}

// Outcome settles a write by the Token of its [ErrUndetermined]. Unless it is committed, this rolls it back permanently. It is safe
// to repeat. After [ErrTooOld] the outcome stays unknown.
func (db *DB) Outcome(ctx context.Context, token string) (Outcome, error) {
	if err := db.checkOpen(); err != nil {
		return Outcome{}, err
	}
	return db.transport.outcome(ctx, token)
}

func (db *DB) write(ctx context.Context, request writeRequest) (applied Applied, err error) {
	if err := db.checkOpen(); err != nil {
		return Applied{}, err
	}
	t := db.transport
	err = t.retry(ctx, func(call context.Context) (err error) {
		if len(request.mutations) == 0 {
			applied, err = t.send(call, halfOfRest(call), request)
			return repeatable(err)
		}
		applied, err = t.sendIdentified(call, request)
		// A hold serves one attempt.
		request.hold = ""
		if errors.Is(err, ErrTooOld) {
			// A break in history, such as a restore, may have outdated the spare tokens.
			t.tokens.clear()
			applied, err = t.sendIdentified(call, request)
		}
		if doubt := asKind(err, ErrUndetermined); doubt != nil {
			applied, err = db.settle(ctx, request, doubt)
		}
		if errors.Is(err, ErrConflict) && len(request.reads) == 0 {
			return repeatable(err)
		}
		return err
	})
	return applied, err
}

// sendIdentified makes one attempt. If that is undetermined, its error has a token.
func (t *transport) sendIdentified(ctx context.Context, request writeRequest) (applied Applied, err error) {
	if request.hold == "" {
		if request.token, err = t.token(ctx, request.mutations); err != nil {
			return Applied{}, err
		}
	}
	applied, err = t.send(ctx, halfOfRest(ctx).atLeast(request.run.patience()).extended(request.bytes()), request)
	if doubt := asKind(err, ErrUndetermined); doubt != nil {
		doubt.Token = cmp.Or(request.hold, request.token)
	}
	return applied, err
}

// send makes one attempt.
func (t *transport) send(ctx context.Context, limit limits, request writeRequest) (Applied, error) {
	response, err := t.exchange().post(ctx, limit, request.request())
	if failed := asKind(err, ErrCheckFailed); failed != nil && uint(failed.Check) < uint(len(request.checks)) {
		check := request.checks[failed.Check]
		failed.Key = newBlob(check.Key)
		if recordHead.Match(check.Value) {
			failed.also, failed.Reason = ErrLeaseLost, "guard_failed"
		}
	}
	if err != nil {
		return Applied{}, err
	}
	if response.commitTS == 0 {
		return Applied{}, newError(ErrUndetermined, "the response is not that of an entry port")
	}
	return Applied{CommitTS: response.commitTS, Counters: response.counters}, nil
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
	counters, err := readCounters(ctx, db.SnapshotAt(outcome.CommitTS), request.mutations)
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
	response, err := t.call(ctx, request{name: "outcome", fields: func(e *msgpack.Encoder) { e.Field("token").String(token) }})
	if err != nil {
		return Outcome{}, err
	}
	if response.outcome != "committed" && response.outcome != "rolled_back" {
		return Outcome{}, newError(ErrTooOld, "the record of the write is gone: read the keys to find out")
	}
	return Outcome{Committed: response.outcome == "committed", CommitTS: response.commitTS}, nil
}
