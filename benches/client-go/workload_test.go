package main

import (
	"math/rand/v2"
	"sync"
	"testing"
	"time"
)

// A countingClient counts the writes of each key, and delays each write. It supports no reads.
type countingClient struct {
	client
	mutex  sync.Mutex
	delay  time.Duration
	writes map[string]int
}

func (c *countingClient) write(w write) (outcome, error) {
	time.Sleep(c.delay)
	c.mutex.Lock()
	defer c.mutex.Unlock()
	for _, key := range w.keys {
		c.writes[string(key)]++
	}
	return outcome{}, nil
}

func newTestGenerator(delay time.Duration) (*generator, *countingClient) {
	c := &countingClient{delay: delay, writes: map[string]int{}}
	return newGenerator(c, dataSet{records: 1000, batch: 64, valueBytes: 1}), c
}

func mustRun(t *testing.T, g *generator, r request) result {
	t.Helper()
	done, err := g.run(r)
	if err != nil {
		t.Fatal(err)
	}
	return done
}

func TestTheMostPopularRecordIsThatOfYCSB(t *testing.T) {
	// YCSB's first key is user6284781860667377211.
	if hash := scramble(0); hash != 6284781860667377211 {
		t.Fatalf("rank 0 has the hash %d", hash)
	}
	w := worker{generator: &generator{dataSet: dataSet{records: 100_000}}, rng: rand.New(rand.NewPCG(1, 0))}
	hits := 0
	for range 100_000 {
		if w.choose() == 77211 {
			hits++
		}
	}
	if hits < 3500 || hits > 4100 {
		t.Fatalf("it got %d of 100,000 requests, expected 3.8%%", hits)
	}
}

func TestAnOpenLoopCountsTheWaitForAClient(t *testing.T) {
	g, _ := newTestGenerator(5 * time.Millisecond)
	// The last operation is due after 19 ms, and cannot finish before 100 ms.
	done := mustRun(t, g, request{Workload: "put", Clients: 1, Seconds: 0.0195, Rate: 1000})
	if done.Operations != 20 || done.P99 < 80_000 {
		t.Fatalf("%d operations with a p99 of %d µs", done.Operations, done.P99)
	}
	if next := mustRun(t, g, request{Workload: "put", Clients: 1, Operations: 1, Continues: true}); next.P99 < done.P99 {
		t.Fatalf("a continued run has a p99 of %d µs", next.P99)
	}
}

func TestInterruptedLoadsWriteEachRecordOncePerPass(t *testing.T) {
	g, c := newTestGenerator(0)
	for _, part := range []request{{Operations: 3}, {}, {Operations: 5, LoadEnd: 3000}, {LoadEnd: 3000}} {
		part.Workload, part.Clients = "load", 4
		mustRun(t, g, part)
	}
	for record := range g.records {
		if count := c.writes[string(g.key(record))]; count != 3 {
			t.Fatalf("record %d was written %d times", record, count)
		}
	}
}
