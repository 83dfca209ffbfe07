package main

import (
	"fmt"
	"math"
)

// YCSB's skew.
const theta = 0.99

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

// zipfian is Gray and others' approximation of the distribution, which YCSB also uses.
type zipfian struct{ count, zeta, zeta2, eta float64 }

func newZipfian(count int64) zipfian {
	z := zipfian{count: float64(count), zeta2: 1 + math.Pow(2, -theta)}
	for rank := range count {
		z.zeta += math.Pow(float64(rank+1), -theta)
	}
	z.eta = (1 - math.Pow(2/z.count, 1-theta)) / (1 - z.zeta2/z.zeta)
	return z
}

// rank maps a uniform number in [0, 1) to a rank. Rank 0 is the most frequent.
func (z zipfian) rank(uniform float64) int64 {
	switch {
	case uniform*z.zeta < 1:
		return 0
	case uniform*z.zeta < z.zeta2:
		return 1
	}
	return int64(min(z.count*math.Pow(z.eta*(uniform-1)+1, 1/(1-theta)), z.count-1))
}
