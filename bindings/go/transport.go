package ferrite

// Keeps the connections to the entry ports, and repeats requests.

import (
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"sync"
	"time"
)

// A lane is one of the connections to an endpoint, which is opened on first use.
type lane int

const (
	// laneOrdinary passes a large request on to laneBulk.
	laneOrdinary lane = iota
	// laneBulk has large requests and streams, so that they delay no small request.
	laneBulk
	// laneUrgent has only the renewals of locks.
	laneUrgent
	// laneOfRun is laneOrdinary for any size, because behind a load balancer only that reaches the node that has a run's turn.
	laneOfRun
)

type transport struct {
	dial      dialFunc
	endpoints []string
	keyspace  string
	timeout   time.Duration
	position  position
	tokens    tokenPool

	mu sync.Mutex
	// connections has the lanes of each endpoint.
	connections [][laneOfRun]*connection
}

func newTransport(endpoints []string, keyspace string, timeout time.Duration, dial dialFunc) *transport {
	t := &transport{dial: dial, endpoints: endpoints, keyspace: keyspace, timeout: timeout}
	t.connections = make([][laneOfRun]*connection, len(endpoints))
	t.position.home = rand.N(len(endpoints))
	t.position.current = t.position.home
	return t
}

// call sends a request that is safe to repeat, until it gets an answer.
func (t *transport) call(ctx context.Context, request request) (response reply, err error) {
	err = t.retry(ctx, func(ctx context.Context) (err error) {
		response, err = t.exchange().post(ctx, halfOfRest(ctx), request)
		return repeatable(err)
	})
	return response, err
}

// retry repeats attempt while it fails with ErrUnavailable, within the timeout of a call. After ErrConfiguration it tries the other
// endpoints, because one node can have a bad certificate.
func (t *transport) retry(ctx context.Context, attempt func(context.Context) error) error {
	ctx, cancel := beginCall(ctx, t.timeout)
	defer cancel()
	// A retry with less time would only replace the node's error with a timeout, or with an unknown outcome.
	retryTimeMin := min(rest(ctx)/10, time.Second)
	var pause backoff
	for others := len(t.endpoints) - 1; ; {
		err := attempt(ctx)
		if errors.Is(err, ErrConfiguration) && others > 0 {
			others--
		} else if !errors.Is(err, ErrUnavailable) {
			return err
		}
		if !pause.wait(ctx) || rest(ctx) < retryTimeMin {
			<-ctx.Done()
			return gaveUp(ctx, err)
		}
	}
}

// connect returns a connection that may still be opening.
func (t *transport) connect(endpoint int, lane lane) *connection {
	t.mu.Lock()
	defer t.mu.Unlock()
	current := &t.connections[endpoint][lane%laneOfRun]
	if *current == nil || !(*current).takesRequests() {
		*current = newConnection()
		open := func(socket *watchedSocket) (io.Reader, *Error) { return t.handshake(t.endpoints[endpoint], socket) }
		go (*current).run(open, t.tokens.put)
	}
	return *current
}

// disconnect closes each connection after its last request.
func (t *transport) disconnect() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, lanes := range t.connections {
		for _, connection := range lanes {
			if connection != nil {
				connection.retire()
			}
		}
	}
}

// repeatable converts the error of a request for which it does not matter whether it took effect.
func repeatable(err error) error {
	for _, kind := range []error{ErrUndetermined, ErrConflict} {
		if details := asKind(err, kind); details != nil {
			return newError(ErrUnavailable, "%s", details.Message)
		}
	}
	return err
}
