package ecosystem

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/stretchr/testify/require"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
)

const denied = "permission denied"

// startTenants starts a cluster with TLS, which is open until its first grant to a, b or reader.
func startTenants(t *testing.T, version string) *cluster {
	dir := t.TempDir()
	require.NoError(t, ferrite("ctl", "security", "certificates", "--dir", dir, "db", "ops", "a", "b", "reader").Run())
	settings := filepath.Join(dir, "ferrite.toml")
	text := "[security]\nopen-access = true\npeer-allowed-cn = ['db']\nadmin-allowed-cn = ['ops']\n"
	require.NoError(t, os.WriteFile(settings, b(text), 0o600))
	c := &cluster{t: t, dir: t.TempDir(), certificates: dir}
	return c.start(1, append(c.tlsFlags("db"), "--config", settings, "--api-version", version)...)
}

func (c *cluster) security(name string) config.Security {
	file := func(name string) string { return filepath.Join(c.certificates, name) }
	return config.NewSecurity(file("ca.pem"), file(name+".pem"), file(name+".key"), nil)
}

func (c *cluster) tlsFlags(name string) []string {
	if c.certificates == "" {
		return nil
	}
	security := c.security(name)
	return []string{"--ca-path", security.ClusterSSLCA, "--cert-path", security.ClusterSSLCert, "--key-path", security.ClusterSSLKey}
}

// as makes the transactional clients that are created from now on use the certificate name.
func (c *cluster) as(name string) {
	c.t.Cleanup(config.UpdateGlobal(func(all *config.Config) { all.Security = c.security(name) }))
}

// tenant connects to a keyspace, or without one to API V1.
func (c *cluster) tenant(name, keyspace string) (*rawkv.Client, db) {
	c.as(name)
	if keyspace == "" {
		return c.raw(rawkv.WithSecurity(c.security(name))), db{c.txns(), c.t}
	}
	raw := c.raw(rawkv.WithSecurity(c.security(name)), rawkv.WithAPIVersion(kvrpcpb.APIVersion_V2), rawkv.WithKeyspace(keyspace))
	return raw, db{c.txns(txnkv.WithAPIVersion(kvrpcpb.APIVersion_V2), txnkv.WithKeyspace(keyspace)), c.t}
}

// TestTenantsInKeyspaces runs transactional cases under a grant, and then has each tenant try the other's keyspace.
func TestTenantsInKeyspaces(t *testing.T) {
	c := startTenants(t, "v2")
	c.ctl("keyspace", "create", "a")
	c.ctl("keyspace", "create", "b")
	// A client must look a keyspace up by name, so these connect before the grants are enforced.
	aInB, aInBTxns := c.tenant("a", "b")
	bInA, bInATxns := c.tenant("b", "a")
	c.ctl("grants", "add", "a", "write", "--keyspace", "a")
	c.ctl("grants", "add", "b", "write", "--keyspace", "b")
	c.ctl("grants", "add", "reader", "read", "--keyspace", "a")

	raw, d := c.tenant("a", "a")
	must(d.SplitRegions(ctx, bs("m", "scan0100", "scan0500"), false, nil))
	singleKeys(t, raw)
	for _, name := range []string{"ways to commit", "scans", "deadlock", "dead clients", "ranges removed"} {
		t.Run(name, func(t *testing.T) { txnCases[name](db{d.Client, t}) })
	}
	t.Run("a in b", func(t *testing.T) { deniedAll(aInB, db{aInBTxns.Client, t}, "k") })
	t.Run("b in a", func(t *testing.T) { deniedAll(bInA, db{bInATxns.Client, t}, "k") })
	t.Run("a reader resolves locks", func(t *testing.T) {
		_, reader := c.tenant("reader", "a")
		keys := append(numbered("abandoned", 600), b("z-abandoned"))
		d.abandon(d.writing("never", keys...), false)
		reader.holds("", keys...)
		committer := d.abandon(d.writing("half committed", keys...), true)
		committer.SetCommitTS(d.now())
		reader.holds("half committed", keys...)
		require.ErrorContains(t, reader.writing("v", b("k")).Commit(ctx), denied)
	})
	// Even in a keyspace, this call sets the safe point of the whole cluster.
	_, err := d.GC(ctx, d.now())
	require.ErrorContains(t, err, denied)

	c.as("a")
	_, err = txnkv.NewClient(c.endpoints(), txnkv.WithAPIVersion(kvrpcpb.APIVersion_V2), txnkv.WithKeyspace("b"))
	require.ErrorContains(t, err, denied)
	c.ctl("keyspace", "disable", "a")
	require.ErrorContains(t, raw.Put(ctx, b("k"), b("v")), "is disabled")
}

// TestTenantsUnderPrefixes has two tenants share the regions of API V1.
func TestTenantsUnderPrefixes(t *testing.T) {
	c := startTenants(t, "v1")
	prefix := func(name string) string { return "customers/" + name + "/" }
	c.ctl("grants", "add", "a", "write", "--prefix", prefix("a"))
	c.ctl("grants", "add", "b", "write", "--prefix", prefix("b"))
	for name, other := range map[string]string{"a": "b", "b": "a"} {
		raw, d := c.tenant(name, "")
		keys, end := numbered(prefix(name), 300), b(prefix(name)+"z")
		require.NoError(t, raw.BatchPut(ctx, keys, keys))
		d.write("v", keys...)
		// The clients have cached the regions from before these splits.
		c.ctl("region", "--raw", "--split-at", prefix(name)+"0100", "--split-at", prefix(other)+"0150")
		c.ctl("region", "--txn", "--split-at", prefix(name)+"0200", "--split-at", prefix(other)+"0250")
		found, _, err := raw.Scan(ctx, keys[0], end, 1000)
		require.NoError(t, err)
		require.Equal(t, keys, found)
		require.Equal(t, keys, keysOf(d.GetSnapshot(d.now()).Iter(keys[0], end)))
		require.Len(t, keysOf(d.GetSnapshot(d.now()).IterReverse(end, keys[0])), len(keys))

		deniedAll(raw, d, prefix(other))
		require.ErrorContains(t, d.writing("v", keys[0], b(prefix(other))).Commit(ctx), denied)
		d.holds("v", keys[0])
	}
}

// deniedAll makes every kind of call for keys under prefix. A call that the client retried would end with its deadline instead.
func deniedAll(raw *rawkv.Client, d db, prefix string) {
	ctx, cancel := context.WithTimeout(ctx, 15*time.Second)
	defer cancel()
	key, end := b(prefix+"1"), b(prefix+"9")
	keys, snapshot := [][]byte{key, end}, d.GetSnapshot(d.now())
	second := func(_ any, err error) error { return err }
	third := func(_, _ any, err error) error { return err }
	raw.SetAtomicForCAS(true)
	committing := func(isAsync, isOnePhase bool) error {
		txn := d.writing("v", keys...)
		txn.SetEnableAsyncCommit(isAsync)
		txn.SetEnable1PC(isOnePhase)
		return txn.Commit(ctx)
	}
	for name, call := range map[string]func() error{
		"raw get":          func() error { return second(raw.Get(ctx, key)) },
		"raw batch get":    func() error { return second(raw.BatchGet(ctx, keys)) },
		"raw ttl":          func() error { return second(raw.GetKeyTTL(ctx, key)) },
		"raw put":          func() error { return raw.Put(ctx, key, key) },
		"raw batch put":    func() error { return raw.BatchPut(ctx, keys, keys) },
		"raw swap":         func() error { return third(raw.CompareAndSwap(ctx, key, nil, key)) },
		"raw delete":       func() error { return raw.Delete(ctx, key) },
		"raw batch delete": func() error { return raw.BatchDelete(ctx, keys) },
		"raw delete range": func() error { return raw.DeleteRange(ctx, key, end) },
		"raw scan":         func() error { return third(raw.Scan(ctx, key, end, 9)) },
		"raw reverse scan": func() error { return third(raw.ReverseScan(ctx, end, key, 9)) },
		"raw checksum":     func() error { return second(raw.Checksum(ctx, key, end)) },
		"get":              func() error { return second(snapshot.Get(ctx, key)) },
		"batch get":        func() error { return second(snapshot.BatchGet(ctx, keys)) },
		"scan":             func() error { return second(snapshot.Iter(key, end)) },
		"reverse scan":     func() error { return second(snapshot.IterReverse(end, key)) },
		"2PC":              func() error { return committing(false, false) },
		"async commit":     func() error { return committing(true, false) },
		"1PC":              func() error { return committing(true, true) },
		"lock":             func() error { return d.pessimistic().LockKeys(ctx, d.waiting(100), key) },
		"delete range":     func() error { return second(d.DeleteRange(ctx, key, end, 1)) },
		"destroy range":    func() error { return d.UnsafeDestroyRange(ctx, key, end) },
		"split":            func() error { return second(d.SplitRegions(ctx, keys, false, nil)) },
		"GC":               func() error { return second(d.GC(ctx, d.now())) },
	} {
		require.Contains(d, fmt.Sprint(call()), denied, name)
		require.NoError(d, ctx.Err(), name)
	}
}
