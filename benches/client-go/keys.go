package main

import (
	"fmt"
	"math"
)

// YCSB's scrambled Zipfian draws from a fixed number of ranks, and hashes them onto the records. The most popular record
// therefore gets 3.8% of the requests, whatever the size of the data set.
const (
	theta = 0.99
	ranks = 1e10
	// The sum of 1 / rank^theta over all ranks.
	zetaRanks = 26.46902820178302
)

var (
	zetaTwo = 1 + math.Pow(2, -theta)
	eta     = (1 - math.Pow(2/ranks, 1-theta)) / (1 - zetaTwo/zetaRanks)
)

// A data set has fewer records than this. It is a prime, so multiplying by it permutes them.
const recordsMax = 1<<31 - 1

// A dataSet describes the records. A key is the prefix and 16 hexadecimal digits.
type dataSet struct {
	prefix         string
	records, batch int64
	valueBytes     int
	isUniform      bool
}

// key scatters the record numbers over the key space, so that neither loads nor popular records are sequential.
func (d *dataSet) key(record int64) []byte {
	bits := uint64(record) + 1
	// Each step is invertible, so different records have different keys.
	for range 3 {
		bits = (bits ^ bits>>31) * 0x9e3779b97f4a7c15
	}
	return fmt.Appendf(nil, "%s%016x", d.prefix, bits)
}

// hotKey sorts before all records.
func (d *dataSet) hotKey(region, number int) []byte {
	return fmt.Appendf(nil, "%s-%d-%02d", d.prefix, region, number)
}

// queueKey sorts after the hot keys and before all records.
func (d *dataSet) queueKey(item int64) []byte {
	return fmt.Appendf(nil, "%s-queue-%016x", d.prefix, item)
}

// loadOrder returns the record that loads write at a position. Each pass over the data set has another order.
func (d *dataSet) loadOrder(position int64) int64 {
	record := position % d.records
	for range position / d.records {
		record = record * recordsMax % d.records
	}
	return record
}

// zipfianRank maps a uniform number in [0, 1) to a rank, with Gray and others' approximation. Rank 0 is the most frequent.
func zipfianRank(uniform float64) int64 {
	switch {
	case uniform*zetaRanks < 1:
		return 0
	case uniform*zetaRanks < zetaTwo:
		return 1
	}
	return int64(ranks * math.Pow(eta*(uniform-1)+1, 1/(1-theta)))
}

// scramble hashes a rank with FNV-1a, as YCSB does.
func scramble(rank int64) uint64 {
	hash := uint64(0xcbf29ce484222325)
	for shift := 0; shift < 64; shift += 8 {
		hash = (hash ^ uint64(rank>>shift&0xff)) * 0x100000001b3
	}
	if int64(hash) < 0 {
		return -hash
	}
	return hash
}
