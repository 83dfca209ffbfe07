package ferrite_test

// tests/tuples/compare.py checks the encoding. These tests are about Go's types.

import (
	"math"
	"math/big"
	"testing"
	"time"

	"ferrite"
	"ferrite/tuple"
)

func TestNamedTypesPackAsTheirUnderlyingTypes(t *testing.T) {
	type id [16]byte
	key := tuple.MustPack(time.Second, uint8(2), uint64(math.MaxUint64), ferrite.ChangePut, id{1}, make([]byte, 16), []any{nil})
	want := tuple.Tuple{int64(1e9), int64(2), uint64(math.MaxUint64), "put", tuple.UUID{1}, make([]byte, 16), tuple.Tuple{nil}}
	equal(t, must(tuple.Unpack(key)), want)
}

func TestInvalidElementsAreRejected(t *testing.T) {
	cycle := tuple.Tuple{nil}
	cycle[0] = cycle
	for i, element := range []any{"\xff", time.Now(), []int{1}, (*big.Int)(nil), new(big.Int).Lsh(big.NewInt(1), 2040), cycle} {
		if errorOf(tuple.Pack(element)) == nil {
			t.Errorf("element %d was packed", i)
		}
	}
}

func TestRangesDoNotChangeTheirArgument(t *testing.T) {
	buffer := []byte("a\xff!")
	equal(t, string(ferrite.Prefix(buffer[:2]).End), "b")
	equal(t, string(ferrite.Prefix(buffer[1:2]).End), "")
	equal(t, string(ferrite.Key(buffer[:2]).End), "a\xff\x00")
	equal(t, string(tuple.Within(buffer[:2]).Start), "a\xff\x00")
	equal(t, string(buffer), "a\xff!")
}
