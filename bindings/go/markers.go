package ferrite

// Settles writes on a cluster before 0.6, where only the node's own error has a token.
//
// An attempt can carry a marker: a new key that it requires to be absent, and sets to "committed". To settle the attempt, the
// client tries to create that key itself, as "rolled back". Only one of the two can succeed, and the key's value then shows which.

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"
)

const (
	markerTTL        = time.Hour
	markerCommitted  = "committed"
	markerRolledBack = "rolled back"
	// The key comes first, so that a token which is cut off cannot name another one.
	markerTokenFormat = "marker-%x-%d"
)

// sendWithoutToken makes one attempt, with a marker unless markerPrefix is empty.
func (t *transport) sendWithoutToken(ctx context.Context, request writeRequest, markerPrefix []byte) (Applied, error) {
	if len(markerPrefix) > 0 {
		applied, err := t.sendMarked(ctx, request, slices.Concat(markerPrefix, []byte(rand.Text())))
		// At the space quota, deletes work only without their marker.
		addsData := func(mutation wireMutation) bool { return mutation.Op != "delete" }
		if !errors.Is(err, ErrRefused) || slices.ContainsFunc(request.Mutations, addsData) {
			return applied, err
		}
	}
	return t.send(ctx, allOfRest(ctx), request)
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

func parseMarkerToken(token string) (marker []byte, sent time.Time, isMarker bool) {
	var seconds int64
	_, err := fmt.Sscanf(token, markerTokenFormat, &marker, &seconds)
	return marker, time.Unix(seconds, 0), err == nil
}
