// Package ferrite is a client for the transactional keys of a Ferrite cluster. It connects to the cluster's entry ports, and
// needs only the standard library.
//
// [Open] returns a [DB]. Use [DB.Apply] if you know your writes without reading, and [DB.Run] for a transaction.
//
// A write has three outcomes. Without an error, it is committed. After [ErrUndetermined], it may be. After any other error it
// never takes effect, also if its context has ended. The client settles a lost response by itself, if it can reach the cluster.
package ferrite

import (
	"cmp"
	"context"
	"crypto/tls"
	"time"
)

const defaultTimeout = 10 * time.Second

var timestampRequest = request{name: "timestamp", fields: noFields}

// Config has the settings of [Open]. Only Endpoints is required.
type Config struct {
	// Endpoints are entry ports or their load balancer, as host:port. The client uses one, and another while that fails.
	// A single path that ends in ".profile" supplies the endpoints, and the defaults for Keyspace and TLS.
	Endpoints []string
	// Keyspace is a name on API V2, and empty on API V1.
	Keyspace string
	// TLS encrypts the connections. See [LoadTLS].
	TLS *tls.Config
	// Timeout limits each call and each page of a scan, including retries. A transfer that makes progress continues beyond it.
	// Settling a write can take as long again. The default is 10 seconds.
	Timeout time.Duration
}

// A DB is a cluster, or one of its keyspaces. It is safe for concurrent use. Each of its reads sees the latest data.
type DB struct {
	transport *transport
	// lifetime ends with Close.
	lifetime context.Context
	end      context.CancelFunc
}

// Open checks the settings, and connects on first use. To test the connection, call [DB.Timestamp].
func Open(config Config) (*DB, error) {
	tlsSource, err := config.resolve()
	if err != nil {
		return nil, err
	}
	db := &DB{transport: newTransport(config.Endpoints, config.Keyspace, cmp.Or(config.Timeout, defaultTimeout), newDialer(tlsSource))}
	db.lifetime, db.end = context.WithCancel(context.Background())
	return db, nil
}

// Close ends the watches and the waits for locks. Later calls fail with [ErrClosed]. Requests in flight continue, and locks stay
// held until they are released. It always returns nil.
func (db *DB) Close() error {
	db.end()
	db.transport.disconnect()
	return nil
}

// Timestamp returns a timestamp that is greater than all earlier ones of the cluster.
func (db *DB) Timestamp(ctx context.Context) (uint64, error) {
	now, err := db.now(ctx)
	return now.TS, err
}

func (db *DB) now(ctx context.Context) (Checkpoint, error) {
	response, err := db.call(ctx, timestampRequest)
	return Checkpoint{response.ts, response.clusterID}, err
}

func (db *DB) call(ctx context.Context, request request) (reply, error) {
	if err := db.checkOpen(); err != nil {
		return reply{}, err
	}
	return db.transport.call(ctx, request)
}

func (db *DB) checkOpen() error {
	if db.lifetime.Err() != nil {
		return newError(ErrClosed, "the database has been closed")
	}
	return nil
}

// untilClosed returns a context that also ends with Close, whose cause is then an ErrClosed.
func (db *DB) untilClosed(ctx context.Context) (context.Context, context.CancelCauseFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(db.lifetime, func() { cancel(db.checkOpen()) })
	return ctx, func(cause error) {
		stop()
		cancel(cause)
	}
}
