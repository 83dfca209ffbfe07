package msgpack

import "iter"

type kind int

const (
	kindInvalid kind = iota
	kindNil
	kindBool
	kindInt
	kindFloat
	kindString
	kindArray
	kindMap
)

// A Decoder reads one document. After an error every value is zero, so that only the end needs a check.
type Decoder struct {
	rest     []byte
	size     int
	isBroken bool
}

// NewDecoder returns a decoder whose byte strings can share the memory of data.
func NewDecoder(data []byte) Decoder {
	return Decoder{rest: data, size: len(data)}
}

// IsDone reports whether the whole document has been read without an error.
func (d *Decoder) IsDone() bool {
	return !d.isBroken && len(d.rest) == 0
}

// Fields yields the names of a map's fields, except those that are nil. The loop must read or skip each value.
func (d *Decoder) Fields() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for range d.count(kindMap) {
			name := d.take(d.expect(kindString))
			if len(d.rest) > 0 && d.rest[0] == 0xc0 {
				d.Skip()
			} else if d.isBroken || !yield(name) {
				return
			}
		}
	}
}

// Array returns the number of values that follow.
func (d *Decoder) Array() int {
	return d.count(kindArray)
}

// Binary never returns nil. It copies a string that is a small part of the document, so that keeping it does not keep the rest.
func (d *Decoder) Binary() []byte {
	data := d.take(d.expect(kindString))
	if len(data) > d.size/2 {
		return data
	}
	copied := make([]byte, len(data))
	copy(copied, data)
	return copied
}

// Text reads a string.
func (d *Decoder) Text() string {
	return string(d.take(d.expect(kindString)))
}

// Bool reads true or false.
func (d *Decoder) Bool() bool {
	return d.expect(kindBool) == 1
}

// Uint reads an unsigned number.
func (d *Decoder) Uint() uint64 {
	return d.expect(kindInt)
}

// Int reads a signed number.
func (d *Decoder) Int() int64 {
	return int64(d.Uint())
}

// Skip passes over a value of any kind.
func (d *Decoder) Skip() {
	for left := uint64(1); left > 0 && !d.isBroken; left-- {
		switch kind, number := d.head(); kind {
		case kindString:
			d.take(number)
		case kindArray:
			left += number
		case kindMap:
			left += 2 * number
		}
	}
}

// count rejects more items than the document has bytes, so that the caller can allocate them.
func (d *Decoder) count(wanted kind) int {
	count := d.expect(wanted)
	if count > uint64(len(d.rest)) {
		d.fail()
		return 0
	}
	return int(count)
}

func (d *Decoder) expect(wanted kind) uint64 {
	found, number := d.head()
	if found != wanted {
		d.fail()
		return 0
	}
	return number
}

// head returns the kind of the next value, and the number in its head: the value itself, a length or a count.
func (d *Decoder) head() (kind, uint64) {
	if len(d.rest) == 0 {
		d.fail()
		return kindInvalid, 0
	}
	marker := d.rest[0]
	switch d.rest = d.rest[1:]; {
	case marker < 0x80 || marker >= 0xe0:
		return kindInt, uint64(int8(marker))
	case marker < 0x90:
		return kindMap, uint64(marker - 0x80)
	case marker < 0xa0:
		return kindArray, uint64(marker - 0x90)
	case marker < 0xc0:
		return kindString, uint64(marker - 0xa0)
	}
	switch marker {
	case 0xc0:
		return kindNil, 0
	case 0xc2, 0xc3:
		return kindBool, uint64(marker - 0xc2)
	case 0xc4, 0xc5, 0xc6:
		return kindString, d.number(1 << (marker - 0xc4))
	case 0xca, 0xcb:
		return kindFloat, d.number(4 << (marker - 0xca))
	case 0xcc, 0xcd, 0xce, 0xcf:
		return kindInt, d.number(1 << (marker - 0xcc))
	case 0xd0, 0xd1, 0xd2, 0xd3:
		size := uint64(1) << (marker - 0xd0)
		unused := 64 - 8*size
		return kindInt, uint64(int64(d.number(size)<<unused) >> unused)
	case 0xd9, 0xda, 0xdb:
		return kindString, d.number(1 << (marker - 0xd9))
	case 0xdc, 0xdd:
		return kindArray, d.number(2 << (marker - 0xdc))
	case 0xde, 0xdf:
		return kindMap, d.number(2 << (marker - 0xde))
	}
	d.fail()
	return kindInvalid, 0
}

func (d *Decoder) number(size uint64) (number uint64) {
	for _, digit := range d.take(size) {
		number = number<<8 | uint64(digit)
	}
	return number
}

func (d *Decoder) take(size uint64) []byte {
	if size > uint64(len(d.rest)) {
		d.fail()
		return nil
	}
	taken := d.rest[:size:size]
	d.rest = d.rest[size:]
	return taken
}

func (d *Decoder) fail() {
	d.rest, d.isBroken = nil, true
}
