package main

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	scanMax = 100
	hotKeys = 16
	// The items that one operation of the workload consume writes and deletes.
	queueBatch = 500
	// Values are slices of this many random bytes, so blocks do not compress.
	noiseBytes = 16 << 20
)

// An operation returns how much it counts, which is zero at the end of a load.
type operation func(*worker) (int64, error)

// The workloads a to f are YCSB's core workloads.
var workloads = map[string]operation{
	"load":      (*worker).load,
	"a":         mix(50, (*worker).update, (*worker).read),
	"b":         mix(5, (*worker).update, (*worker).read),
	"c":         (*worker).read,
	"d":         mix(5, (*worker).insert, (*worker).readLatest),
	"e":         mix(5, (*worker).insert, (*worker).scan),
	"f":         mix(50, (*worker).modify, (*worker).read),
	"put":       (*worker).insert,
	"batch":     (*worker).insertBatch,
	"scan":      (*worker).scan,
	"modify":    (*worker).modify,
	"hot":       (*worker).modifyHot,
	"consume":   (*worker).consume,
	"head":      (*worker).readHead,
	"sustained": (*worker).updateUniformly,
}

func mix(percent int, first, second operation) operation {
	return func(w *worker) (int64, error) {
		if w.rng.IntN(100) < percent {
			return first(w)
		}
		return second(w)
	}
}

// A generator runs workers on one data set. Every read checks that its record exists and has the right length.
type generator struct {
	dataSet
	client                   client
	noise                    []byte
	nextLoaded, nextInserted atomic.Int64
	nextQueued, written      atomic.Int64
	nextSeed                 uint64
	isSplit                  bool
	// The microseconds of each operation of the last run, and of the runs that it continued.
	latencies []uint32
}

type worker struct {
	*generator
	request request
	rng     *rand.Rand
	// The records that this worker has inserted. Those of other workers may not be written yet.
	inserted []int64

	ownLatencies    []uint32
	timeline        []int64
	onTime, retries int64
	err             error
}

func newGenerator(client client, data dataSet) *generator {
	g := &generator{dataSet: data, client: client, noise: make([]byte, noiseBytes)}
	rand.NewChaCha8([32]byte{}).Read(g.noise)
	g.nextInserted.Store(data.records)
	return g
}

func (g *generator) run(r request) (result, error) {
	if r.Workload == "hot" && !g.isSplit {
		if err := g.client.split(g.hotKey(1, 0)); err != nil {
			return result{}, fmt.Errorf("split the region of the hot keys: %w", err)
		}
		g.isSplit = true
	}
	r.LoadEnd = cmp.Or(r.LoadEnd, g.records)
	g.nextSeed = cmp.Or(r.Seed, g.nextSeed)
	if !r.Continues {
		g.latencies = g.latencies[:0]
	}
	var group sync.WaitGroup
	workers, schedule := make([]*worker, r.Clients), newSchedule(r)
	for i := range workers {
		g.nextSeed++
		w := &worker{generator: g, request: r, rng: rand.New(rand.NewPCG(g.nextSeed, 0))}
		workers[i] = w
		group.Go(func() {
			if w.err = w.run(schedule); w.err != nil {
				schedule.hasFailed.Store(true)
			}
		})
	}
	group.Wait()
	seconds := schedule.elapsed().Seconds()
	if r.Seconds > 0 {
		seconds = min(seconds, r.Seconds)
	}
	if r.Workload == "load" {
		// Each worker has claimed a batch beyond the end, which a later load must write.
		g.nextLoaded.Store(min(g.nextLoaded.Load(), r.LoadEnd))
	}
	return g.summarize(workers, seconds)
}

func (g *generator) summarize(workers []*worker, seconds float64) (result, error) {
	total := result{Seconds: seconds, Records: g.nextInserted.Load(), Written: g.written.Load()}
	total.Timeline = make([]int64, int(seconds))
	var err error
	for _, w := range workers {
		err = cmp.Or(err, w.err)
		g.latencies = append(g.latencies, w.ownLatencies...)
		total.PerSecond += float64(w.onTime) / seconds
		total.Retries += w.retries
		for second, count := range w.timeline {
			total.Operations += count
			if second < len(total.Timeline) {
				total.Timeline[second] += count
			}
		}
	}
	if err != nil || total.Operations == 0 {
		return total, cmp.Or(err, errors.New("no operation ran"))
	}
	slices.Sort(g.latencies)
	total.P50, total.P99 = g.latencies[len(g.latencies)/2], g.latencies[len(g.latencies)*99/100]
	return total, nil
}

func (w *worker) run(s *schedule) error {
	operate := workloads[w.request.Workload]
	for due, ok := s.next(); ok; due, ok = s.next() {
		count, err := operate(w)
		if count == 0 || err != nil {
			return err
		}
		now := s.elapsed()
		w.ownLatencies = append(w.ownLatencies, uint32((now - due).Microseconds()))
		for len(w.timeline) <= int(now/time.Second) {
			w.timeline = append(w.timeline, 0)
		}
		w.timeline[now/time.Second] += count
		if !s.isAfterDeadline(now) {
			w.onTime += count
		}
	}
	return nil
}

func (w *worker) load() (int64, error) {
	var keys [][]byte
	end := w.nextLoaded.Add(w.batch)
	for position := end - w.batch; position < min(end, w.request.LoadEnd); position++ {
		keys = append(keys, w.key(w.loadOrder(position)))
	}
	if len(keys) == 0 {
		return 0, nil
	}
	_, err := w.write(write{keys: keys})
	return int64(len(keys)), err
}

func (w *worker) read() (int64, error) { return w.get(w.choose()) }

func (w *worker) readLatest() (int64, error) {
	age, own := w.rank()%w.records, int64(len(w.inserted))
	if age < own {
		return w.get(w.inserted[own-1-age])
	}
	return w.get(w.records - 1 - (age - own))
}

func (w *worker) scan() (int64, error) {
	first := w.key(w.choose())
	keys, values, err := w.client.scan(first, []byte(w.prefix+"~"), 1+w.rng.IntN(scanMax))
	if err == nil && (len(keys) == 0 || !bytes.Equal(keys[0], first)) {
		err = fmt.Errorf("a scan missed %s", first)
	}
	for _, value := range values {
		err = w.check(value, err)
	}
	return 1, err
}

func (w *worker) update() (int64, error) { return w.put(w.choose()) }

func (w *worker) updateUniformly() (int64, error) { return w.put(w.rng.Int64N(w.records)) }

func (w *worker) insert() (int64, error) {
	record := w.nextInserted.Add(1) - 1
	w.inserted = append(w.inserted, record)
	return w.put(record)
}

func (w *worker) insertBatch() (int64, error) {
	keys, first := make([][]byte, w.batch), w.nextInserted.Add(w.batch)-w.batch
	for i := range keys {
		keys[i] = w.key(first + int64(i))
	}
	_, err := w.write(write{keys: keys})
	return 1, err
}

func (w *worker) modify() (int64, error) {
	return 1, w.check(w.write(write{keys: [][]byte{w.key(w.choose())}, readsFirst: true}))
}

func (w *worker) modifyHot() (int64, error) {
	keys := [][]byte{w.hotKey(0, w.rng.IntN(hotKeys)), w.hotKey(1, w.rng.IntN(hotKeys))}
	_, err := w.write(write{keys: keys, readsFirst: true, locking: "pessimistic"})
	return 1, err
}

// consume appends items to a queue, and deletes them.
func (w *worker) consume() (int64, error) {
	keys, first := make([][]byte, queueBatch), w.nextQueued.Add(queueBatch)-queueBatch
	for i := range keys {
		keys[i] = w.queueKey(first + int64(i))
	}
	_, err := w.write(write{keys: keys})
	if err == nil {
		_, err = w.client.write(write{keys: keys, locking: w.request.Locking, commit: w.request.Commit})
	}
	return queueBatch, err
}

// readHead reads the first item of the queue. The records follow its consumed items, and stand for the remaining ones.
func (w *worker) readHead() (int64, error) {
	keys, values, err := w.client.scan(w.queueKey(0), []byte(w.prefix+"~"), 1)
	if err != nil {
		return 1, err
	}
	if len(keys) == 0 || bytes.Compare(keys[0], w.queueKey(w.nextQueued.Load())) < 0 {
		return 1, errors.New("the head of the queue is missing or was consumed")
	}
	return 1, w.check(values[0], nil)
}

// rank returns the popularity of the next record. Rank 0 is the most frequent.
func (w *worker) rank() int64 {
	if w.isUniform {
		return w.rng.Int64N(w.records)
	}
	return zipfianRank(w.rng.Float64())
}

func (w *worker) choose() int64 {
	if w.isUniform {
		return w.rank()
	}
	return int64(scramble(w.rank()) % uint64(w.records))
}

func (w *worker) get(record int64) (int64, error) { return 1, w.check(w.client.get(w.key(record))) }

func (w *worker) put(record int64) (int64, error) {
	_, err := w.write(write{keys: [][]byte{w.key(record)}})
	return 1, err
}

// write adds the values and the request's options.
func (w *worker) write(change write) (previous []byte, err error) {
	for range change.keys {
		start := w.rng.IntN(noiseBytes - w.valueBytes)
		change.values = append(change.values, w.noise[start:start+w.valueBytes])
	}
	change.locking, change.commit = cmp.Or(change.locking, w.request.Locking), w.request.Commit
	done, err := w.client.write(change)
	w.retries += done.retries
	w.written.Add(int64(len(change.keys)))
	return done.previous, err
}

func (w *worker) check(value []byte, err error) error {
	if err == nil && len(value) != w.valueBytes {
		return fmt.Errorf("a read returned %d bytes instead of %d", len(value), w.valueBytes)
	}
	return err
}
