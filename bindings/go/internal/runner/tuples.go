package main

import (
	"fmt"
	"math"

	"ferrite/tuple"
)

func answerTuple(key []byte) string {
	unpacked, err := tuple.Unpack(key)
	if err != nil {
		return "invalid"
	}
	keys := tuple.Range(unpacked...)
	return fmt.Sprintf("%s %x %x %x", describe(unpacked), tuple.MustPack(unpacked...), keys.Start, keys.End)
}

func describe(element any) string {
	switch element := element.(type) {
	case nil:
		return "null"
	case []byte:
		return fmt.Sprintf("b%x", element)
	case string:
		return fmt.Sprintf("s%x", element)
	case tuple.Tuple:
		return "(" + joined(element, describe) + ")"
	case float32:
		return fmt.Sprintf("f%08x", math.Float32bits(element))
	case float64:
		return fmt.Sprintf("d%016x", math.Float64bits(element))
	case bool:
		return fmt.Sprint(element)
	case tuple.UUID:
		return fmt.Sprintf("u%x", element)
	default:
		return fmt.Sprintf("i%x", element)
	}
}
