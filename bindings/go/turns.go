package ferrite

// Lets the runs that compete for a key, or for the head of a range, take turns. crates/client/src/txn/turns.rs explains the
// protocol, which all clients share. A turn protects nothing, so a run can always continue without it.

import (
	"context"
	"slices"
	"sync"
	"time"
)

const (
	termMin = time.Second
	termMax = 10 * time.Second
	// A round serves no further run after roundMax, so that it ends within its term.
	roundMax           = 250 * time.Millisecond
	turnRequestTimeout = 2 * time.Second
	releaseWaitMax     = 200 * time.Millisecond
)

// turns has the queues of one DB. Each has one place in the cluster's queue, and a goroutine that removes it once it is empty.
type turns struct {
	transport *transport
	heat      heat

	// mu is locked before that of heat.
	mu sync.Mutex
	// queues has the holder first, if there is one.
	queues map[string][]*turn
}

// A turn is one run's place in a queue.
type turn struct {
	subject string
	term    time.Duration
	// hasWaited reports that another run had the turn first. It is final once granted is closed.
	hasWaited bool
	// The run closes ended, and the queue closes the others.
	granted, ended, passedOn chan struct{}
}

type turnPlace struct {
	Key    blob   `json:"key"`
	Ticket string `json:"ticket,omitempty"`
}

type turnRequest struct {
	turnPlace
	TermMs int64 `json:"term_ms"`
}

type turnResponse struct {
	Ticket          string
	Granted, Waited bool
}

func newTurns(transport *transport) *turns {
	return &turns{transport: transport, heat: heat{hot: map[string]*hotSubject{}}, queues: map[string][]*turn{}}
}

// enter queues for a turn. Even if that is ended at once, the client learns whether the subject is hot.
func (t *turns) enter(subject string, term time.Duration) *turn {
	own := &turn{subject: subject, term: term}
	own.granted, own.ended, own.passedOn = make(chan struct{}), make(chan struct{}), make(chan struct{})
	t.mu.Lock()
	defer t.mu.Unlock()
	queue, isServed := t.queues[subject]
	if own.hasWaited = slices.ContainsFunc(queue, func(other *turn) bool { return !isClosed(other.ended) }); own.hasWaited {
		t.heat.onWait(subject)
	}
	t.queues[subject] = append(queue, own)
	if !isServed {
		go t.serve(subject)
	}
	return own
}

func (t *turns) serve(subject string) {
	for isEmpty := false; !isEmpty; {
		round, response := t.beginRound(subject)
		began := time.Now()
		var last *turn
		for _, next := range round {
			last.passOn()
			last = next
			if t.grant(next, response.Waited); time.Since(began) >= roundMax {
				break
			}
		}
		if response.Ticket != "" {
			// After an error, the turn expires.
			_ = t.post("end-turn", turnPlace{Key: blob(subject), Ticket: response.Ticket}, new(struct{}))
		}
		t.mu.Lock()
		if isEmpty = len(t.queues[subject]) == 0; isEmpty {
			delete(t.queues, subject)
		}
		t.mu.Unlock()
		last.passOn()
	}
}

// beginRound waits for the cluster's turn, while a run needs it. After an error, the runs only take turns with each other.
func (t *turns) beginRound(subject string) (round []*turn, response turnResponse) {
	for !response.Granted {
		t.mu.Lock()
		t.queues[subject] = slices.DeleteFunc(t.queues[subject], func(waiter *turn) bool { return isClosed(waiter.ended) })
		round = slices.Clone(t.queues[subject])
		t.mu.Unlock()
		// Without a waiter this is a probe. Its result must not wait, because the client's runs keep winning until then.
		var term time.Duration
		for _, waiter := range round {
			term = max(term, waiter.term)
		}
		request := turnRequest{turnPlace{Key: blob(subject), Ticket: response.Ticket}, term.Milliseconds()}
		if response.Waited && len(round) == 0 || t.post("turn", request, &response) != nil || !response.Waited {
			break
		}
		t.heat.onWait(subject)
	}
	return round, response
}

// grant gives the turn to the first of its queue, until that ends it or its term has passed.
func (t *turns) grant(first *turn, hasClientWaited bool) {
	first.hasWaited = first.hasWaited || hasClientWaited
	close(first.granted)
	waitFor(first.ended, first.term)
	if first.hasWaited {
		t.heat.onWait(first.subject)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.queues[first.subject] = t.queues[first.subject][1:]
}

func (t *turns) post(route string, request, response any) error {
	return t.transport.post(context.Background(), within(turnRequestTimeout), route, request, response)
}

// end waits for the release, because a process that exits without it would stall the others for its term.
func (t *turn) end() {
	close(t.ended)
	waitFor(t.passedOn, releaseWaitMax)
}

func (t *turn) passOn() {
	if t != nil {
		close(t.passedOn)
	}
}

func waitFor(event <-chan struct{}, timeout time.Duration) {
	select {
	case <-event:
	case <-time.After(timeout):
	}
}

func isClosed(event <-chan struct{}) bool {
	select {
	case <-event:
		return true
	default:
		return false
	}
}
