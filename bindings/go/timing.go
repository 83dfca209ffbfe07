package ferrite

// Divides the time of a call between its attempts, and tells a slow connection from a dead one.

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"
)

// commitBytesPerSecond is far below the rate of a healthy cluster.
const commitBytesPerSecond = 256 << 10

var errSilent = errors.New("the entry port was silent for the time that the call allows")

// The limits of one attempt.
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

// extended adds the time that a node needs to commit this many bytes, while the connection is silent.
func (l limits) extended(bytes int) limits {
	if l.silence <= 0 {
		return l
	}
	return within(l.silence + time.Duration(bytes/commitBytesPerSecond)*time.Second)
}

// atLeast raises the limits for a request that the node may keep waiting.
func (l limits) atLeast(silence time.Duration) limits {
	if l.silence <= 0 {
		return l
	}
	return within(max(l.silence, silence))
}

func within(silence time.Duration) limits {
	return limits{silence: silence, server: silence - silence/4}
}

type callerKey struct{}

// beginCall returns a context that ends after timeout. That ends the retries, but not a request in flight, which only fails if its
// connection is silent.
func beginCall(caller context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithValue(caller, callerKey{}, caller), timeout)
}

// callerOf returns the context from which a call began.
func callerOf(ctx context.Context) context.Context {
	if caller, isCall := ctx.Value(callerKey{}).(context.Context); isCall {
		return caller
	}
	return ctx
}

// rest returns the time until the deadline of a call.
func rest(ctx context.Context) time.Duration {
	deadline, _ := ctx.Deadline()
	return time.Until(deadline)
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
