package ecosystem

import (
	"bytes"
	"fmt"
	"hash/crc64"
	"slices"
	"testing"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/stretchr/testify/require"
	"github.com/tikv/client-go/v2/rawkv"
)

func TestRaw(t *testing.T) {
	versions := map[string]kvrpcpb.APIVersion{"v1": kvrpcpb.APIVersion_V1, "v1ttl": kvrpcpb.APIVersion_V1TTL, "v2": kvrpcpb.APIVersion_V2}
	for name, version := range versions {
		t.Run(name, func(t *testing.T) {
			c := start(t, 1, "--api-version", name)
			client := c.raw(rawkv.WithAPIVersion(version))
			// The client has seen the one region, so that it must learn of the parts.
			require.Nil(t, must(client.Get(ctx, b("nothing"))))
			split, prefix := []string{"region", "--raw", "--split-at", "r0300", "--split-at", "r0600", "--split-at", "r0601"}, ""
			if name == "v2" {
				split, prefix = append(split, "--keyspace", "0"), "r\x00\x00\x00"
			}
			c.ctl(split...)

			t.Run("single keys", func(t *testing.T) { singleKeys(t, client) })
			t.Run("ranges", func(t *testing.T) { ranges(t, client, prefix) })
			t.Run("compare and swap", func(t *testing.T) { compareAndSwap(t, c.raw(rawkv.WithAPIVersion(version))) })
			t.Run("time to live", func(t *testing.T) {
				if name == "v1" {
					require.ErrorContains(t, client.PutWithTTL(ctx, b("brief"), b("v"), 1), "v1ttl")
				} else {
					timeToLive(t, client)
				}
			})
		})
	}
}

func singleKeys(t *testing.T, client *rawkv.Client) {
	for _, value := range [][]byte{b("v"), {}, {0, 255}, bytes.Repeat(b("large"), 1<<20)} {
		require.NoError(t, client.Put(ctx, b("k\x00\xff"), value))
		require.Equal(t, value, must(client.Get(ctx, b("k\x00\xff"))))
	}
	require.NoError(t, client.Delete(ctx, b("k\x00\xff")))
	require.Nil(t, must(client.Get(ctx, b("k\x00\xff"))))
}

// prefix is what the client puts before each key.
func ranges(t *testing.T, client *rawkv.Client, prefix string) {
	keys, values := numbered("r", 1000), numbered("value", 1000)
	require.NoError(t, client.BatchPut(ctx, keys, values))
	require.Equal(t, append(slices.Clone(values), nil), must(client.BatchGet(ctx, append(slices.Clone(keys), b("s")))))

	found, held, err := client.Scan(ctx, b("r0250"), b("r0700"), 400)
	require.NoError(t, err)
	require.Equal(t, keys[250:650], found)
	require.Equal(t, values[250:650], held)
	found, held, err = client.Scan(ctx, nil, nil, 2000, rawkv.ScanKeyOnly())
	require.NoError(t, err)
	require.Equal(t, keys, found)
	require.Empty(t, bytes.Join(held, nil))
	found, _, err = client.ReverseScan(ctx, b("r0601"), b("r0100"), 2000)
	require.NoError(t, err)
	slices.Reverse(found)
	require.Equal(t, keys[100:601], found)

	var sum rawkv.RawChecksum
	for i := 100; i < 900; i++ {
		pair := slices.Concat(b(prefix), keys[i], values[i])
		sum.Crc64Xor ^= crc64.Checksum(pair, crc64.MakeTable(crc64.ECMA))
		sum.TotalKvs++
		sum.TotalBytes += uint64(len(pair))
	}
	require.Equal(t, sum, must(client.Checksum(ctx, keys[100], keys[900])))

	require.NoError(t, client.DeleteRange(ctx, keys[2], keys[998]))
	require.NoError(t, client.BatchDelete(ctx, [][]byte{keys[0], keys[999]}))
	found, _, err = client.Scan(ctx, b("r"), b("s"), 10)
	require.NoError(t, err)
	require.Equal(t, [][]byte{keys[1], keys[998]}, found)
}

func compareAndSwap(t *testing.T, client *rawkv.Client) {
	client.SetAtomicForCAS(true)
	for _, step := range []struct {
		expected, next, found []byte
		isSwapped             bool
	}{
		{b("a"), b("b"), nil, false},
		{nil, b(""), nil, true},
		{nil, b("b"), b(""), false},
		{b(""), b("c"), b(""), true},
		{b("x"), b("d"), b("c"), false},
	} {
		found, isSwapped, err := client.CompareAndSwap(ctx, b("swapped"), step.expected, step.next)
		require.NoError(t, err)
		require.Equal(t, []any{step.found, step.isSwapped}, []any{found, isSwapped}, "%+v", step)
	}
}

func timeToLive(t *testing.T, client *rawkv.Client) {
	require.NoError(t, client.BatchPutWithTTL(ctx, bs("brief", "long", "zero"), bs("1", "2", "3"), []uint64{1, 1000, 0}))
	require.InDelta(t, 1000, *must(client.GetKeyTTL(ctx, b("long"))), patience.Seconds())
	require.Zero(t, *must(client.GetKeyTTL(ctx, b("zero"))))
	eventually(t, "the pair expires", func() error {
		if value := must(client.Get(ctx, b("brief"))); value != nil {
			return fmt.Errorf("it is %q", value)
		}
		return nil
	})
	require.Nil(t, must(client.GetKeyTTL(ctx, b("brief"))))
}
