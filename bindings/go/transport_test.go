package ferrite

// Tests how a call divides its time. They run on the simulated clock of testing/synctest.

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

const (
	committedBody    = `{"outcome": "committed", "commit_ts": 7}`
	tokenBody        = `{"token": "t1"}`
	undeterminedBody = `{"error": {"code": "undetermined", "message": "the outcome is unknown", "retryable": false, "token": "t1"}}`
)

// A slowLink carries at most 100 KB per second.
type slowLink struct{ net.Conn }

func (link slowLink) Read(buffer []byte) (int, error) {
	time.Sleep(10 * time.Millisecond)
	return link.Conn.Read(buffer[:min(len(buffer), 1000)])
}

// A node returns the body of its response.
type node func(route string, timeout time.Duration) string

func (n node) handle(request *Arrival) {
	body := tokenBody
	if request.Name != "token" {
		body = n(request.Name, request.Timeout)
	}
	if strings.HasPrefix(body, `{"error"`) {
		request.Send(Answer(frameError, body))
	} else {
		request.Send(Answer(frameLast, body))
	}
}

// link returns the client's end of a connection to a node.
func link(handle func(*Arrival)) net.Conn {
	near, far := net.Pipe()
	go Serve(slowLink{far}, handle)
	return slowLink{near}
}

// simulate returns the error of a call with the default timeout.
func simulate(t *testing.T, call func(context.Context, *DB) error, n node) (err error) {
	synctest.Test(t, func(t *testing.T) {
		db, invalid := Open(Config{Endpoints: []string{"node:1"}})
		if invalid != nil {
			t.Fatal(invalid)
		}
		db.transport.dial = func(context.Context, string, string) (net.Conn, error) {
			return link(n.handle), nil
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
		return `{"ts": 7, "entry": {"value": "` + value + `"}}`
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
		return `{"ts": 7, "entry": {}}`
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
		db.transport.dial = func(_ context.Context, _, address string) (net.Conn, error) {
			if address == home && time.Now().Before(recovery) {
				return nil, errors.New("connection refused")
			}
			return link(func(request *Arrival) {
				if request.Name != "watch" {
					request.Send(Answer(frameLast, `{"ts": 7}`))
					return
				}
				isWatchAtHome.Store(address == home)
				for request.Send(Frame{framePart, []byte{0}}); sleep(request, time.Second); {
					request.Send(Answer(framePart, `{"checkpoint": "7"}`))
				}
			}), nil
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

func TestIdleConnectionEndsAndBrokenOneIsNoticed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var links []net.Conn
		transport := newTransport([]string{"node:1"}, "", defaultTimeout, func(context.Context, string, string) (net.Conn, error) {
			links = append(links, link(node(func(string, time.Duration) string { return `{"ts": 7}` }).handle))
			return links[len(links)-1], nil
		})
		for i, pause := range []time.Duration{idleMax / 2, idleMax / 2, idleMax / 2, 2 * idleMax, 0, time.Hour} {
			if i == 5 {
				_ = links[1].Close()
				synctest.Wait()
			}
			if _, err := transport.call(t.Context(), timestampRequest); err != nil || len(links) != max(1, i-2) {
				t.Fatalf("call %d has left %d connections: %v", i, len(links), err)
			}
			time.Sleep(pause)
		}
	})
}
