package main

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"
)

type action int

const (
	get action = iota
	put
	swap
)

type outcome int

const (
	// The write took effect, or the operation only saw a value.
	done outcome = iota
	// The error promises that the write never takes effect.
	rejected
	// The write may take effect at any later time.
	unknown
)

// An operation is one attempt on a register. Every written value is unique, and the empty value means that the key is absent.
// A compare-and-swap that finds another value is a get.
type operation struct {
	action  action
	outcome outcome
	// The value that a get saw, or that a swap replaces.
	seen       string
	written    string
	begin, end time.Duration
	// The prewrite attempts whose values a transactional get saw.
	sources []string
}

func (o operation) String() string {
	doubt := ""
	if o.outcome == unknown {
		doubt = " (unknown outcome)"
	}
	switch o.action {
	case put:
		return fmt.Sprintf("put %q%s", o.written, doubt)
	case swap:
		return fmt.Sprintf("swap %q for %q%s", o.seen, o.written, doubt)
	default:
		return fmt.Sprintf("get %q", o.seen)
	}
}

var registerModel = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, _ any) (bool, any) {
		o := input.(operation)
		if o.action == get {
			return state == o.seen, state
		}
		return o.action == put || state == o.seen, o.written
	},
	DescribeOperation: func(input, _ any) string { return input.(operation).String() },
}

// A history holds the operations of each register.
type history struct {
	start     time.Time
	mutex     sync.Mutex
	registers map[string][]operation
	values    int
}

func newHistory() *history {
	return &history{start: time.Now(), registers: map[string][]operation{}}
}

func (h *history) now() time.Duration { return time.Since(h.start) }

func (h *history) uniqueValue() string {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.values++
	return fmt.Sprint("v", h.values)
}

// record adds an operation that ends now.
func (h *history) record(register string, o operation) {
	o.end = h.now()
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.registers[register] = append(h.registers[register], o)
}

func (h *history) names() []string {
	h.mutex.Lock()
	defer h.mutex.Unlock()
	return slices.Sorted(maps.Keys(h.registers))
}

// writes counts the writes by outcome. No operation may be in flight.
func (h *history) writes() map[outcome]int {
	counts := map[outcome]int{}
	for _, operations := range h.registers {
		for _, o := range operations {
			if o.action != get {
				counts[o.outcome]++
			}
		}
	}
	return counts
}

// effective returns the operations that must be linearizable. It omits rejected writes, so that nothing explains a read of their
// values. It also omits an unknown write whose value was never seen, which can be taken not to have happened. The other unknown
// writes did happen, at any time after they began.
func effective(operations []operation) (kept []porcupine.Operation) {
	isSeen, isRejected, replaced := map[string]bool{}, map[string]bool{}, map[string]string{}
	for _, o := range operations {
		if o.action != get && o.outcome == rejected {
			isRejected[o.written] = true
		}
		if o.action == swap && o.outcome == unknown {
			replaced[o.written] = o.seen
		}
	}
	for _, o := range operations {
		// An unknown swap that happened has seen a value too.
		for value := o.seen; o.outcome == done && value != "" && !isSeen[value]; value = replaced[value] {
			isSeen[value] = true
		}
	}
	for _, o := range operations {
		// A get that saw a rejected attempt is not explained by a later attempt of the same transaction.
		for _, source := range o.sources {
			if isRejected[source] {
				o.seen = source
			}
		}
		// The client ID only selects a row of the diagram.
		entry := porcupine.Operation{ClientId: len(kept) % 8, Input: o, Call: int64(o.begin), Return: int64(o.end)}
		if o.outcome == unknown {
			entry.Return = math.MaxInt64
		}
		if o.outcome == done || (o.outcome == unknown && isSeen[o.written]) {
			kept = append(kept, entry)
		}
	}
	return kept
}

// brokenPromise returns a rejected write whose value was seen.
func brokenPromise(operations []operation) (operation, bool) {
	for _, write := range operations {
		saw := func(o operation) bool { return o.seen == write.written || slices.Contains(o.sources, write.written) }
		if write.outcome == rejected && slices.ContainsFunc(operations, saw) {
			return write, true
		}
	}
	return operation{}, false
}
