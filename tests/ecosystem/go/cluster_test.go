// Package ecosystem runs TiKV's client for Go, as it is published, against processes of the binary that FERRITE names.
package ecosystem

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/pingcap/log"
	"github.com/stretchr/testify/require"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/txnkv"
	"go.uber.org/zap/zapcore"
)

// Generous: the machine may be busy. Nothing waits this long when all is well.
const patience = 60 * time.Second

var ctx = context.Background()

func TestMain(m *testing.M) {
	if os.Getenv("FERRITE") == "" {
		fmt.Fprintln(os.Stderr, "FERRITE must be the path of the binary; `cargo xtask test --ecosystem` builds and names it")
		os.Exit(2)
	}
	// The client tells of every retry. CLIENT_LOG=info shows that.
	level := zapcore.FatalLevel
	if wanted := os.Getenv("CLIENT_LOG"); wanted != "" && level.Set(wanted) != nil {
		fmt.Fprintln(os.Stderr, "CLIENT_LOG must be one of debug, info, warn, error")
		os.Exit(2)
	}
	log.SetLevel(level)
	os.Exit(m.Run())
}

// A cluster has a process for each placement driver and for each of three stores. All end with the test.
type cluster struct {
	t           *testing.T
	dir         string
	pds, stores []*node
	// The directory of the certificates, if the cluster uses TLS.
	certificates string
}

type node struct {
	t         *testing.T
	addr, log string
	args      []string
	process   *exec.Cmd
}

// start returns once the first region is on all stores. flags are given to every process.
func start(t *testing.T, pds int, flags ...string) *cluster {
	return (&cluster{t: t, dir: t.TempDir()}).start(pds, flags...)
}

func (c *cluster) start(pds int, flags ...string) *cluster {
	addrs := freeAddrs(c.t, pds+3)
	var members []string
	for i, addr := range addrs[:pds] {
		members = append(members, fmt.Sprintf("pd-%d=%s", i, addr))
	}
	for _, addr := range addrs[:pds] {
		role := []string{"--role", "pd", "--pd-addr", addr, "--initial-cluster", strings.Join(members, ",")}
		c.pds = append(c.pds, c.add(addr, append(role, flags...)))
	}
	for _, addr := range addrs[pds:] {
		role := []string{"--addr", addr, "--join", strings.Join(c.endpoints(), ",")}
		c.stores = append(c.stores, c.add(addr, append(role, flags...)))
	}
	c.settle()
	return c
}

// startSecure starts a playground with TLS, and tells its placement driver and how to speak to it.
func startSecure(t *testing.T) (string, config.Security) {
	playground := ferrite("playground", "--tls", "--free-ports", "--json", "--log-level", "error", "--data-dir", t.TempDir())
	out := must(playground.StdoutPipe())
	require.NoError(t, playground.Start())
	t.Cleanup((&node{process: playground}).kill)
	var told struct {
		PD  string
		TLS struct{ CA, Cert, Key string }
	}
	require.NoError(t, json.NewDecoder(out).Decode(&told))
	return told.PD, config.NewSecurity(told.TLS.CA, told.TLS.Cert, told.TLS.Key, nil)
}

func ferrite(args ...string) *exec.Cmd {
	command := exec.Command(os.Getenv("FERRITE"), args...)
	// A test that runs out of time ends without its clean-up.
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return command
}

func (c *cluster) add(addr string, flags []string) *node {
	data := filepath.Join(c.dir, strings.ReplaceAll(addr, ":", "-"))
	args := []string{"server", "--data-dir", data, "--status-addr", "", "--log-level", "warn"}
	n := &node{t: c.t, addr: addr, log: data + ".log", args: append(args, flags...)}
	n.start()
	c.t.Cleanup(func() {
		n.kill()
		told, _ := os.ReadFile(n.log)
		if c.t.Failed() {
			c.t.Logf("log of %s:\n%s", addr, told)
		}
		require.NotContains(c.t, string(told), "panicked")
	})
	return n
}

func (c *cluster) endpoints() (addrs []string) {
	for _, n := range c.pds {
		addrs = append(addrs, n.addr)
	}
	return addrs
}

// settle waits until there are regions, and each has the copies that it should.
func (c *cluster) settle() {
	eventually(c.t, "every region is on all stores", func() error {
		if _, err := c.try("region", "--raw", "--key", "k"); err != nil {
			return err
		}
		_, err := c.try("placement", "rule", "check", "--strict")
		return err
	})
}

// ctl runs `ferrite ctl`, which must succeed.
func (c *cluster) ctl(args ...string) string {
	out, err := c.try(args...)
	require.NoError(c.t, err)
	return out
}

func (c *cluster) try(args ...string) (string, error) {
	all := append([]string{"ctl", "--pd-addr", strings.Join(c.endpoints(), ","), "--timeout", "20s"}, args...)
	out, err := ferrite(append(all, c.tlsFlags("ops")...)...).CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("ctl %v: %w: %s", args, err, out)
	}
	return string(out), nil
}

func (c *cluster) raw(options ...rawkv.ClientOpt) *rawkv.Client {
	client, err := rawkv.NewClientWithOpts(ctx, c.endpoints(), options...)
	require.NoError(c.t, err)
	c.t.Cleanup(func() { client.Close() })
	return client
}

func (c *cluster) txns(options ...txnkv.ClientOpt) *txnkv.Client {
	client, err := txnkv.NewClient(c.endpoints(), options...)
	require.NoError(c.t, err)
	c.t.Cleanup(func() { client.Close() })
	return client
}

func (n *node) start() {
	log, err := os.OpenFile(n.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	require.NoError(n.t, err)
	defer log.Close()
	n.process = ferrite(n.args...)
	n.process.Stderr = log
	require.NoError(n.t, n.process.Start())
}

func (n *node) kill() { n.end(syscall.SIGKILL) }

func (n *node) end(signal syscall.Signal) {
	n.process.Process.Signal(signal)
	n.process.Wait()
}

func freeAddrs(t *testing.T, count int) (addrs []string) {
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		defer listener.Close()
		addrs = append(addrs, listener.Addr().String())
	}
	return addrs
}

func eventually(t *testing.T, what string, attempt func() error) {
	t.Helper()
	deadline := time.Now().Add(patience)
	for err := attempt(); err != nil; err = attempt() {
		require.True(t, time.Now().Before(deadline), "never came about: %s: %v", what, err)
		time.Sleep(50 * time.Millisecond)
	}
}

// must gives the value of a call that has no reason to fail.
func must[T any](value T, err error) T {
	if err != nil {
		panic(fmt.Sprintf("%+v", err))
	}
	return value
}

func b(text string) []byte { return []byte(text) }

func bs(texts ...string) (all [][]byte) {
	for _, text := range texts {
		all = append(all, b(text))
	}
	return all
}

// numbered are count keys that ascend: prefix0000, prefix0001, ...
func numbered(prefix string, count int) (keys [][]byte) {
	for i := range count {
		keys = append(keys, fmt.Appendf(nil, "%s%04d", prefix, i))
	}
	return keys
}
