// Package msgpack writes and reads the part of MessagePack that an entry port uses.
package msgpack

import "encoding/binary"

// An Encoder appends to Bytes. A map can have 15 fields, whose names can have 31 bytes.
type Encoder struct {
	Bytes []byte
	// head is the position of the count of the innermost map.
	head int
}

// Map writes a map, with the fields that write names.
func (e *Encoder) Map(write func(*Encoder)) {
	outer := e.head
	e.head, e.Bytes = len(e.Bytes), append(e.Bytes, 0x80)
	write(e)
	e.head = outer
}

// Field begins a field of the innermost map. Its value must follow.
func (e *Encoder) Field(name string) *Encoder {
	e.Bytes[e.head]++
	e.Bytes = append(append(e.Bytes, 0xa0|byte(len(name))), name...)
	return e
}

// Array begins an array. This many values must follow.
func (e *Encoder) Array(count int) {
	e.Bytes = binary.BigEndian.AppendUint32(append(e.Bytes, 0xdd), uint32(count))
}

// Binary writes a byte string.
func (e *Encoder) Binary(data []byte) {
	e.length(0xc4, len(data))
	e.Bytes = append(e.Bytes, data...)
}

// String writes text.
func (e *Encoder) String(text string) {
	e.length(0xd9, len(text))
	e.Bytes = append(e.Bytes, text...)
}

// Bool writes true or false.
func (e *Encoder) Bool(value bool) {
	if value {
		e.Bytes = append(e.Bytes, 0xc3)
	} else {
		e.Bytes = append(e.Bytes, 0xc2)
	}
}

// Int writes a signed number.
func (e *Encoder) Int(value int64) {
	if value >= 0 {
		e.Uint(uint64(value))
	} else {
		e.Bytes = binary.BigEndian.AppendUint64(append(e.Bytes, 0xd3), uint64(value))
	}
}

// Uint writes an unsigned number.
func (e *Encoder) Uint(value uint64) {
	if value < 0x80 {
		e.Bytes = append(e.Bytes, byte(value))
	} else {
		e.Bytes = binary.BigEndian.AppendUint64(append(e.Bytes, 0xcf), value)
	}
}

// length writes the head of a string. marker is that for a length of one byte.
func (e *Encoder) length(marker byte, length int) {
	if length <= 0xff {
		e.Bytes = append(e.Bytes, marker, byte(length))
	} else {
		e.Bytes = binary.BigEndian.AppendUint32(append(e.Bytes, marker+2), uint32(length))
	}
}
