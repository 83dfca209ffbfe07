package tuple

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/big"
	"unicode/utf8"
)

// A decoder keeps its first error. From then on it reads zeros, which end every string and nested tuple.
type decoder struct {
	key    []byte
	offset int
	err    error
}

// Unpack returns the tuple of a key. An integer is an int64 if it fits, and otherwise a uint64 or a *big.Int.
func Unpack(key []byte) (Tuple, error) {
	d, elements := decoder{key: key}, Tuple{}
	for d.offset < len(key) {
		elements = append(elements, d.element(0))
	}
	if d.err != nil {
		return nil, d.err
	}
	return elements, nil
}

func (d *decoder) element(depth int) any {
	switch code := d.byte(); {
	case code == codeNull:
		return nil
	case code == codeBytes:
		return d.string()
	case code == codeText:
		text := d.string()
		if !utf8.Valid(text) {
			d.fail("text is not UTF-8")
		}
		return string(text)
	case code == codeNested:
		return d.nested(depth + 1)
	case code >= codeLongNegative && code <= codeLongPositive:
		return d.integer(code)
	case code == codeFloat:
		return math.Float32frombits(binary.BigEndian.Uint32(d.float(4)))
	case code == codeDouble:
		return math.Float64frombits(binary.BigEndian.Uint64(d.float(8)))
	case code == codeFalse || code == codeTrue:
		return code == codeTrue
	case code == codeUUID:
		return UUID(d.take(16))
	}
	d.fail("unknown type code")
	return nil
}

func (d *decoder) string() []byte {
	data := []byte{}
	for next := d.byte(); next != 0 || d.skipEscape(); next = d.byte() {
		data = append(data, next)
	}
	return data
}

func (d *decoder) nested(depth int) Tuple {
	if depth > depthMax {
		d.fail("tuples are nested too deeply")
	}
	elements := Tuple{}
	for next := d.element(depth); next != nil || d.skipEscape(); next = d.element(depth) {
		elements = append(elements, next)
	}
	return elements
}

func (d *decoder) integer(code byte) any {
	length := max(code, codeZero) - min(code, codeZero)
	switch code {
	case codeLongNegative:
		length = ^d.byte()
	case codeLongPositive:
		length = d.byte()
	}
	number, body := new(big.Int), d.take(length)
	if code < codeZero {
		invert(body)
		number.Neg(number.SetBytes(body))
	} else {
		number.SetBytes(body)
	}
	switch {
	case number.IsInt64():
		return number.Int64()
	case number.IsUint64():
		return number.Uint64()
	}
	return number
}

func (d *decoder) float(length byte) []byte {
	bits := d.take(length)
	return flipFloat(bits, bits[0] < 0x80)
}

func (d *decoder) skipEscape() bool {
	isEscaped := d.offset < len(d.key) && d.key[d.offset] == escape
	if isEscaped {
		d.offset++
	}
	return isEscaped
}

func (d *decoder) take(count byte) []byte {
	data := make([]byte, count)
	for i := range data {
		data[i] = d.byte()
	}
	return data
}

func (d *decoder) byte() byte {
	if d.offset == len(d.key) {
		d.fail("an element is cut off")
		return 0
	}
	d.offset++
	return d.key[d.offset-1]
}

func (d *decoder) fail(problem string) {
	if d.err == nil {
		d.err = fmt.Errorf("tuple: the key is not a tuple: %s at byte %d", problem, d.offset)
	}
	d.offset = len(d.key)
}
