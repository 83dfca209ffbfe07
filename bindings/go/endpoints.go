package ferrite

// Chooses the entry port of a request.
//
// Each client draws one endpoint as its home, which spreads the clients. After a failure it moves to the next one, and probes its
// home in the background until it can return. A rolling restart would otherwise drive all clients to the same node.

import (
	"context"
	"sync"
	"time"
)

const probeInterval = 5 * time.Second

// A position has indexes of endpoints.
type position struct {
	home int

	mu        sync.Mutex
	current   int
	nextProbe time.Time
}

// exchange returns an attempt with the current endpoint. Only this starts probes, so a client that is not used sends nothing.
func (t *transport) exchange() *exchange {
	p := &t.position
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.current != p.home && time.Now().After(p.nextProbe) {
		p.nextProbe = time.Now().Add(probeInterval)
		go t.probeHome()
	}
	return &exchange{transport: t, endpoint: p.current}
}

// leave makes later requests use the next endpoint, unless another request has already left this one.
func (x *exchange) leave() {
	p := &x.position
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.current == x.endpoint {
		p.current, p.nextProbe = (x.endpoint+1)%len(x.endpoints), time.Now().Add(probeInterval)
	}
}

// isLeftBehind reports whether the client has returned home since this exchange began.
func (x *exchange) isLeftBehind() bool {
	return x.endpoint != x.position.home && x.transport.exchange().endpoint == x.position.home
}

// probeHome asks for a timestamp, which shows that the node can reach its cluster.
func (t *transport) probeHome() {
	ctx, cancel := context.WithTimeout(context.Background(), probeInterval)
	defer cancel()
	p := &t.position
	probe := &exchange{transport: t, endpoint: p.home}
	if _, err := probe.post(ctx, halfOfRest(ctx), timestampRequest); err == nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.current = p.home
	}
}
