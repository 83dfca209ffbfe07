package ecosystem

import (
	"bytes"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/tikv/client-go/v2/util/codec"
)

// TestMixedData uses both clients on API V1, where splits among raw keys leave boundaries that are not memcomparable.
func TestMixedData(t *testing.T) {
	c := start(t, 1)
	raw, d := c.raw(), db{c.txns(), t}
	rawKeys, txnKeys := numbered("session:0", 400), bs("account", "n", "session:", "session:00150", "sessions", "zone")
	require.NoError(t, raw.BatchPut(ctx, rawKeys, rawKeys))
	d.write("v", txnKeys...)
	must(d.SplitRegions(ctx, bs("m"), false, nil))
	c.ctl("region", "--raw", "--split-at", "session:00100", "--split-at", "session:00200", "--split-at", "session:00300")

	// The first client has cached the regions from before the splits.
	for _, d := range []db{d, {c.txns(), t}} {
		snapshot := d.GetSnapshot(d.now())
		require.Equal(t, txnKeys, keysOf(snapshot.Iter(nil, nil)))
		backwards := keysOf(snapshot.IterReverse(b("zz"), nil))
		slices.Reverse(backwards)
		require.Equal(t, txnKeys, backwards)
	}
	require.Equal(t, txnKeys[:4], func() [][]byte {
		d := db{c.txns(), t}
		backwards := keysOf(d.GetSnapshot(d.now()).IterReverse(b("sessions"), nil))
		slices.Reverse(backwards)
		return backwards
	}())
	must(d.SplitRegions(ctx, bs("y"), false, nil))
	garbageCollection(d)
	must(d.DeleteRange(ctx, b("b"), nil, 2))
	require.Equal(t, txnKeys[:1], keysOf(d.GetSnapshot(d.now()).Iter(nil, nil)))

	// PD takes a client whose first key is memcomparable for a transactional one, and the store corrects that.
	for _, start := range [][]byte{nil, b("a"), codec.EncodeBytes(nil, b("m"))} {
		keys, _, err := c.raw().Scan(ctx, start, nil, 1000)
		require.NoError(t, err)
		require.Equal(t, rawKeys, keys)
	}
}

// TestLargeResponses reads more than 64 MiB from one region in single requests.
func TestLargeResponses(t *testing.T) {
	raw := start(t, 1).raw()
	keys, value := numbered("photo", 70), bytes.Repeat(b("p"), 1<<20)
	for _, key := range keys {
		require.NoError(t, raw.Put(ctx, key, value))
	}
	values := must(raw.BatchGet(ctx, keys))
	require.False(t, slices.ContainsFunc(values, func(found []byte) bool { return !bytes.Equal(found, value) }))
	scanned, _, err := raw.Scan(ctx, nil, nil, 10240)
	require.NoError(t, err)
	require.Equal(t, keys, scanned)
}
