package ferrite

// Divides the time of a call between its attempts, and tells a slow connection from a dead one.

import (
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"time"
)

var errSilent = errors.New("the entry port has stopped responding")

// The limits of one attempt, which also ends with its call.
type limits struct {
	// silence is how long the connection may make no progress.
	silence time.Duration
	// server is how long the node retries. It is shorter, so that the node's own error arrives first.
	server time.Duration
}

// halfOfRest leaves time for another endpoint in case this one hangs, but does not divide the last second.
func halfOfRest(ctx context.Context) limits {
	left := rest(ctx)
	return within(max(left/2, min(left, time.Second)))
}

// allOfRest is for a write that only the node's token can settle. A node sends that after up to twice its timeout, because it
// first tries to settle the write itself.
func allOfRest(ctx context.Context) limits {
	left := rest(ctx)
	return limits{silence: left, server: left / 5 * 2}
}

func within(silence time.Duration) limits {
	return limits{silence: silence, server: silence - silence/4}
}

// rest returns the time until the deadline of a call.
func rest(ctx context.Context) time.Duration {
	deadline, _ := ctx.Deadline()
	return time.Until(deadline)
}

// A progressReader reports each read of a body.
type progressReader struct {
	io.ReadCloser
	onProgress func()
}

func (r progressReader) Read(buffer []byte) (int, error) {
	defer r.onProgress()
	return r.ReadCloser.Read(buffer)
}

// A backoff is a random pause that doubles from 5 to 400 ms.
type backoff struct{ limit time.Duration }

// wait returns false if ctx has ended.
func (b *backoff) wait(ctx context.Context) bool {
	b.limit = min(max(2*b.limit, 5*time.Millisecond), 400*time.Millisecond)
	return sleep(ctx, b.limit-rand.N(b.limit/2))
}

// sleep returns false if ctx has ended.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(duration):
	}
	return ctx.Err() == nil
}
