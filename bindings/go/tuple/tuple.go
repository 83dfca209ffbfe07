// Package tuple packs tuples as keys, in FoundationDB's encoding. Packed tuples sort by their elements, so ("user", 9) precedes
// ("user", 10).
//
// An element is nil, []byte, a string of valid UTF-8, a [Tuple], any integer or a *big.Int, float32, float64, bool or a [UUID].
// Different types sort in that order. A named type counts as its underlying type, so any [16]byte is a UUID.
package tuple

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/big"
	"reflect"
	"slices"
	"unicode/utf8"

	"ferrite"
)

// crates/client/src/tuple.rs describes the format.
const (
	codeNull         = 0x00
	codeBytes        = 0x01
	codeText         = 0x02
	codeNested       = 0x05
	codeLongNegative = 0x0b
	codeZero         = 0x14
	codeLongPositive = 0x1d
	codeFloat        = 0x20
	codeDouble       = 0x21
	codeFalse        = 0x26
	codeTrue         = 0x27
	codeUUID         = 0x30
	// escape follows a zero byte that does not end its string or nested tuple.
	escape   = 0xff
	depthMax = 32
)

// A Tuple is a sequence of elements.
type Tuple []any

// A UUID has its bytes in the order of its text form.
type UUID [16]byte

// Pack returns the key of a tuple.
func Pack(elements ...any) ([]byte, error) {
	return appendAll(nil, elements, 0)
}

// MustPack is like [Pack], but panics if an element is invalid. Use Pack for strings from outside, which may not be UTF-8.
func MustPack(elements ...any) []byte {
	key, err := Pack(elements...)
	if err != nil {
		panic(err)
	}
	return key
}

// Range returns the keys of the longer tuples that begin with prefix. It panics as [MustPack] does.
func Range(prefix ...any) ferrite.Range {
	return Within(MustPack(prefix...))
}

// Within is like [Range], for a prefix from [Pack].
func Within(prefix []byte) ferrite.Range {
	return ferrite.Range{Start: append(slices.Clip(prefix), 0x00), End: append(slices.Clip(prefix), 0xff)}
}

func appendAll(key []byte, elements []any, depth int) (_ []byte, err error) {
	if depth > depthMax {
		return nil, fmt.Errorf("tuple: tuples are nested more than %d deep", depthMax)
	}
	for _, element := range elements {
		if key, err = appendElement(key, element, depth); err != nil {
			return nil, err
		}
	}
	return key, nil
}

func appendElement(key []byte, element any, depth int) ([]byte, error) {
	if number, _ := element.(*big.Int); number != nil {
		return appendInteger(key, number)
	}
	value := reflect.ValueOf(element)
	switch kind := value.Kind(); {
	case element == nil && depth == 0:
		return append(key, codeNull), nil
	case element == nil:
		return append(key, codeNull, escape), nil
	case kind == reflect.String && !utf8.ValidString(value.String()):
		return nil, errors.New("tuple: a string is not UTF-8: pass it as []byte")
	case kind == reflect.String:
		return appendString(append(key, codeText), []byte(value.String())), nil
	case value.CanInt():
		return appendInteger(key, big.NewInt(value.Int()))
	case value.CanUint():
		return appendInteger(key, new(big.Int).SetUint64(value.Uint()))
	case kind == reflect.Float32:
		bits := binary.BigEndian.AppendUint32(nil, math.Float32bits(float32(value.Float())))
		return append(append(key, codeFloat), flipFloat(bits, bits[0] >= 0x80)...), nil
	case kind == reflect.Float64:
		bits := binary.BigEndian.AppendUint64(nil, math.Float64bits(value.Float()))
		return append(append(key, codeDouble), flipFloat(bits, bits[0] >= 0x80)...), nil
	case kind == reflect.Bool && value.Bool():
		return append(key, codeTrue), nil
	case kind == reflect.Bool:
		return append(key, codeFalse), nil
	}
	if data, ok := convert[[]byte](value); ok {
		return appendString(append(key, codeBytes), data), nil
	}
	if id, ok := convert[UUID](value); ok {
		return append(append(key, codeUUID), id[:]...), nil
	}
	if nested, ok := convert[Tuple](value); ok {
		key, err := appendAll(append(key, codeNested), nested, depth+1)
		return append(key, 0), err
	}
	return nil, fmt.Errorf("tuple: cannot pack %T: use nil, []byte, a string, a number, a bool, a UUID or a Tuple", element)
}

func convert[T any](value reflect.Value) (converted T, ok bool) {
	if target := reflect.TypeFor[T](); value.CanConvert(target) {
		converted, ok = value.Convert(target).Interface().(T)
	}
	return converted, ok
}

func appendString(key, data []byte) []byte {
	return append(append(key, bytes.ReplaceAll(data, []byte{0}, []byte{0, escape})...), 0)
}

func appendInteger(key []byte, number *big.Int) ([]byte, error) {
	magnitude := number.Bytes()
	switch length := len(magnitude); {
	case length > 255:
		return nil, fmt.Errorf("tuple: an integer has %d bytes: expected at most 255", length)
	case length <= 8:
		key = append(key, byte(codeZero+number.Sign()*length))
	case number.Sign() < 0:
		key = append(key, codeLongNegative, ^byte(length))
	default:
		key = append(key, codeLongPositive, byte(length))
	}
	if number.Sign() < 0 {
		invert(magnitude)
	}
	return append(key, magnitude...), nil
}

// flipFloat converts between IEEE 754 and bytes that sort by value, in place.
func flipFloat(bits []byte, isNegative bool) []byte {
	if isNegative {
		invert(bits)
	} else {
		bits[0] ^= 0x80
	}
	return bits
}

func invert(data []byte) {
	for i := range data {
		data[i] ^= 0xff
	}
}
