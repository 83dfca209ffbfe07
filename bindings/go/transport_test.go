package ferrite

// Tests how a call divides its time. They run on the simulated clock of testing/synctest.

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"path"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

const (
	committedBody    = `{"outcome": "committed", "commit_ts": "7"}`
	tokenBody        = `{"token": "t1"}`
	undeterminedBody = `{"error": {"code": "undetermined", "message": "the outcome is unknown", "retryable": false, "token": "t1"}}`
)

// A slowLink carries at most 100 KB per second.
type slowLink struct{ io.Reader }

func (link slowLink) Read(buffer []byte) (int, error) {
	time.Sleep(10 * time.Millisecond)
	return link.Reader.Read(buffer[:min(len(buffer), 1000)])
}

// A node returns the body of its response.
type node func(route string, timeout time.Duration) string

func (n node) serve(connection net.Conn) {
	defer connection.Close()
	request, err := http.ReadRequest(bufio.NewReader(slowLink{connection}))
	if err == nil {
		_, err = io.Copy(io.Discard, request.Body)
	}
	if err != nil {
		return
	}
	timeout, _ := time.ParseDuration(request.URL.Query().Get("timeout_ms") + "ms")
	status, body := http.StatusOK, tokenBody
	if route := path.Base(request.URL.Path); route != "token" {
		body = n(route, timeout)
	}
	if strings.HasPrefix(body, `{"error"`) {
		status = http.StatusServiceUnavailable
	}
	_, _ = io.Copy(connection, slowLink{strings.NewReader(fmt.Sprintf("HTTP/1.0 %d\r\n\r\n%s", status, body))})
}

// simulate returns the error of a call with the default timeout.
func simulate(t *testing.T, call func(context.Context, *DB) error, n node) (err error) {
	synctest.Test(t, func(t *testing.T) {
		db, invalid := Open(Config{Endpoints: []string{"node:1"}})
		if invalid != nil {
			t.Fatal(invalid)
		}
		db.transport.http.DialContext = func(context.Context, string, string) (net.Conn, error) {
			near, far := net.Pipe()
			go n.serve(far)
			return near, nil
		}
		err = call(t.Context(), db)
		// The node must finish the requests that the client has abandoned.
		time.Sleep(time.Hour)
	})
	return err
}

func getKey(ctx context.Context, db *DB) error {
	_, err := db.Get(ctx, []byte("a"))
	return err
}

func deleteKey(ctx context.Context, db *DB) error {
	return db.Delete(ctx, []byte("a"))
}

func TestTransferCanTakeLongerThanTheTimeout(t *testing.T) {
	value := strings.Repeat("v", 5_000_000)
	put := func(ctx context.Context, db *DB) error { return db.Put(ctx, []byte("a"), []byte(value)) }
	upload := simulate(t, put, func(string, time.Duration) string { return committedBody })
	download := simulate(t, getKey, func(string, time.Duration) string {
		return `{"ts": "7", "entry": {"value": "` + value + `"}}`
	})
	if err := errors.Join(upload, download); err != nil {
		t.Fatal(err)
	}
}

func TestSilentNodeLeavesTimeForAnother(t *testing.T) {
	var requests atomic.Int32
	err := simulate(t, getKey, func(string, time.Duration) string {
		if requests.Add(1) == 1 {
			time.Sleep(time.Minute)
		}
		return `{"ts": "7", "entry": {}}`
	})
	if err != nil {
		t.Fatal(err)
	}
}

func TestStalledCommitIsSettled(t *testing.T) {
	err := simulate(t, deleteKey, func(route string, timeout time.Duration) string {
		if route == "outcome" {
			return committedBody
		}
		time.Sleep(2 * timeout)
		return undeterminedBody
	})
	if err != nil {
		t.Fatal(err)
	}
}

func TestLastMomentsOfACallDoNotHideWhyItFailed(t *testing.T) {
	for _, call := range []func(context.Context, *DB) error{getKey, deleteKey} {
		err := simulate(t, call, func(_ string, timeout time.Duration) string {
			time.Sleep(timeout + 200*time.Millisecond)
			return `{"error": {"code": "unavailable", "message": "the disk is full", "retryable": true}}`
		})
		if !errors.Is(err, ErrUnavailable) || !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "full") {
			t.Errorf("got %v", err)
		}
	}
}

func TestWriteThatWasRolledBackSaysSo(t *testing.T) {
	err := simulate(t, deleteKey, func(route string, _ time.Duration) string {
		if route == "outcome" {
			return `{"outcome": "rolled_back"}`
		}
		return undeterminedBody
	})
	if !errors.Is(err, ErrUnavailable) || !strings.Contains(err.Error(), "was rolled back") {
		t.Fatalf("got %v", err)
	}
}

func TestClientAndItsWatchReturnToTheirFirstEndpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, err := Open(Config{Endpoints: []string{"a:1", "b:1", "c:1"}})
		if err != nil {
			t.Fatal(err)
		}
		home, recovery := db.transport.endpoints[db.transport.position.home], time.Now().Add(time.Minute)
		var isWatchAtHome atomic.Bool
		db.transport.http.DialContext = func(_ context.Context, _, address string) (net.Conn, error) {
			if address == home && time.Now().Before(recovery) {
				return nil, errors.New("connection refused")
			}
			near, far := net.Pipe()
			go node(func(route string, _ time.Duration) string {
				if route != "watch" {
					return `{"ts": "7"}`
				}
				isWatchAtHome.Store(address == home)
				// The slow link needs 100 seconds for this.
				return "event: changes\ndata: {\"checkpoint\": \"7\"}\n\n" + strings.Repeat(strings.Repeat(":", 9998)+"\n\n", 1000)
			}).serve(far)
			return near, nil
		}
		if _, err := db.Watch(t.Context(), Range{}, WatchOptions{}); err != nil || isWatchAtHome.Load() {
			t.Errorf("the watch did not start on another endpoint: %v", err)
		}
		if time.Sleep(time.Minute + 2*probeInterval); !isWatchAtHome.Load() {
			t.Error("the watch has not returned")
		}
		_ = db.Close()
		time.Sleep(time.Hour)
	})
}
