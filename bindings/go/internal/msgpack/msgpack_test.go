package msgpack

import (
	"bytes"
	"math"
	"strings"
	"testing"
)

func TestNumbersOfEveryWidthKeepTheirSign(t *testing.T) {
	for encoded, want := range map[string]int64{
		"\x7f": 127, "\xff": -1, "\xcc\xff": 255, "\xd0\x80": -128, "\xcd\xff\xfe": 65534, "\xd1\xff\x00": -256,
		"\xce\x80\x00\x00\x00": 1 << 31, "\xd2\x80\x00\x00\x00": -1 << 31, "\xd3\x80" + strings.Repeat("\x00", 7): math.MinInt64,
	} {
		if d := NewDecoder([]byte(encoded)); d.Int() != want || !d.IsDone() {
			t.Errorf("%x is not %d", encoded, want)
		}
	}
}

func TestOnlyAWholeDocumentIsRead(t *testing.T) {
	var e Encoder
	value := bytes.Repeat([]byte{0xc0}, 300)
	e.Map(func(e *Encoder) {
		e.Field("unknown").Array(2)
		e.Map(func(e *Encoder) { e.Field("a").Int(-5) })
		e.String("text")
		e.Field("value").Binary(value)
	})
	for size := range len(e.Bytes) + 1 {
		var found []byte
		d := NewDecoder(e.Bytes[:size])
		for name := range d.Fields() {
			if string(name) == "value" {
				found = d.Binary()
			} else {
				d.Skip()
			}
		}
		if isWhole := size == len(e.Bytes); d.IsDone() != isWhole || bytes.Equal(found, value) != isWhole {
			t.Errorf("%d of %d bytes gave %x", size, len(e.Bytes), found)
		}
	}
	if d := NewDecoder([]byte("\xdd\xff\xff\xff\xff")); d.Array() != 0 || d.IsDone() {
		t.Error("an array is longer than its document")
	}
}
