package ferrite

// Sends requests to the entry ports, and decides whether a failed one can have arrived.
//
// It uses HTTP/1.1, so a request that times out takes its connection with it, and a slow watch delays nothing else.

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	dialTimeout = 3 * time.Second
	// idleTimeout is shorter than those of servers and proxies. A write that crosses their close has an unknown outcome.
	idleTimeout        = 4 * time.Second
	idleConnectionsMax = 64
	serverTimeoutMax   = time.Minute
	// responseBytesMax allows for the API's largest response, with every byte escaped.
	responseBytesMax = 256 << 20
	errorBytesShown  = 100
	// A body of up to smallBodyBytes reports no progress, because net/http would then send its headers in a packet of their own.
	smallBodyBytes = 32 << 10
)

type transport struct {
	http      *http.Transport
	scheme    string
	endpoints []string
	keyspace  string
	timeout   time.Duration
	position  position
	tokens    tokenPool
}

// An exchange is one attempt of a request.
type exchange struct {
	*transport
	endpoint int
}

// newTransport calls tlsSource for each new connection. If it is nil, they are not encrypted.
func newTransport(endpoints []string, keyspace string, timeout time.Duration, tlsSource func() *tls.Config) *transport {
	dialer := &net.Dialer{Timeout: dialTimeout, Control: limitUnsent}
	t := &transport{scheme: "http", endpoints: endpoints, keyspace: keyspace, timeout: timeout}
	t.http = &http.Transport{DialContext: dialer.DialContext, MaxIdleConnsPerHost: idleConnectionsMax, IdleConnTimeout: idleTimeout}
	if tlsSource != nil {
		t.scheme = "https"
		t.http.DialTLSContext = func(ctx context.Context, network, address string) (net.Conn, error) {
			config := tlsSource().Clone()
			config.NextProtos = []string{"http/1.1"}
			return (&tls.Dialer{NetDialer: dialer, Config: config}).DialContext(ctx, network, address)
		}
	}
	t.position.home = rand.N(len(endpoints))
	t.position.current = t.position.home
	return t
}

// call sends a request that is safe to repeat, until it gets an answer.
func (t *transport) call(ctx context.Context, route string, request, response any) error {
	return t.retry(ctx, func(ctx context.Context) error {
		return repeatable(t.post(ctx, halfOfRest(ctx), route, request, response))
	})
}

// retry repeats attempt while it fails with ErrUnavailable, within the timeout of a call. After ErrConfiguration it tries the other
// endpoints, because one node can have a bad certificate.
func (t *transport) retry(ctx context.Context, attempt func(context.Context) error) error {
	ctx, cancel := beginCall(ctx, t.timeout)
	defer cancel()
	// A retry with less time would only replace the node's error with a timeout, or with an unknown outcome.
	retryTimeMin := min(rest(ctx)/10, time.Second)
	var pause backoff
	for others := len(t.endpoints) - 1; ; {
		err := attempt(ctx)
		if errors.Is(err, ErrConfiguration) && others > 0 {
			others--
		} else if !errors.Is(err, ErrUnavailable) {
			return err
		}
		if !pause.wait(ctx) || rest(ctx) < retryTimeMin {
			<-ctx.Done()
			return gaveUp(ctx, err)
		}
	}
}

// post sends a request once. If it may have arrived, but got no answer, it is undetermined.
func (t *transport) post(ctx context.Context, limit limits, route string, request, response any) error {
	return t.exchange().post(ctx, limit, route, request, response)
}

func (x exchange) post(ctx context.Context, limit limits, route string, request, response any) error {
	ctx, cancel := context.WithCancelCause(callerOf(ctx))
	defer cancel(nil)
	silence := time.AfterFunc(limit.silence, func() { cancel(errSilent) })
	defer silence.Stop()
	body, err := x.open(ctx, limit, route, request, func() { silence.Reset(limit.silence) })
	if err != nil {
		return err
	}
	data, err := readAndClose(body)
	if err == nil {
		err = json.Unmarshal(data, response)
	}
	if err != nil {
		return x.fail(ctx, newError(ErrUndetermined, "read the response: %v", err))
	}
	return nil
}

// open returns the body of a successful response. It calls onProgress for each part of either body.
func (x exchange) open(ctx context.Context, limit limits, route string, request any, onProgress func()) (io.ReadCloser, error) {
	if ctx.Err() != nil || limit.silence <= 0 {
		return nil, newError(ErrUnavailable, "no time was left to send the request")
	}
	body, err := json.Marshal(request)
	if err != nil {
		return nil, newError(ErrRefused, "encode the request: %v", err)
	}
	// net/http asks for a second connection only if it has written nothing to the first.
	var mayBeSent atomic.Bool
	traced := httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GetConn: func(string) { mayBeSent.Store(false) },
		GotConn: func(httptrace.GotConnInfo) { mayBeSent.Store(true) },
	})
	post, err := http.NewRequestWithContext(traced, http.MethodPost, x.url(route, limit.server), bytes.NewReader(body))
	if err != nil {
		return nil, newError(ErrConfiguration, "%v", err)
	}
	if len(body) > smallBodyBytes {
		post.Body = progressReader{post.Body, onProgress}
	}
	post.Header.Set("Content-Type", "application/json")
	if x.needsNextToken(request) {
		post.Header.Set(nextTokenHeader, "true")
	}
	response, err := x.http.RoundTrip(post)
	if err == nil {
		if template := response.Header.Get(nextTokenHeader); template != "" {
			x.tokens.put(template)
		}
		response.Body = progressReader{response.Body, onProgress}
	}
	switch {
	case err == nil && response.StatusCode == http.StatusOK:
		return response.Body, nil
	case err == nil:
		return nil, x.rejection(ctx, response)
	case isHandshakeRejected(err, mayBeSent.Load()):
		return nil, x.fail(ctx, newError(ErrConfiguration, "%v", err))
	case strings.Contains(err.Error(), `malformed HTTP response "\x15\x03`):
		// These bytes begin a TLS alert.
		return nil, x.fail(ctx, newError(ErrConfiguration, "the port requires TLS: set Config.TLS, or use a profile"))
	case mayBeSent.Load():
		return nil, x.fail(ctx, newError(ErrUndetermined, "no response: %v", err))
	default:
		return nil, x.fail(ctx, newError(ErrUnavailable, "%v", err))
	}
}

func (x exchange) url(route string, timeout time.Duration) string {
	query := url.Values{"timeout_ms": {strconv.FormatInt(max(1, min(timeout, serverTimeoutMax).Milliseconds()), 10)}}
	if x.keyspace != "" {
		query.Set("keyspace", x.keyspace)
	}
	return (&url.URL{Scheme: x.scheme, Host: x.endpoints[x.endpoint], Path: "/kv/v1/" + route, RawQuery: query.Encode()}).String()
}

func (x exchange) rejection(ctx context.Context, response *http.Response) error {
	// A body that is cut off is not valid JSON, and so counts as a proxy's.
	body, _ := readAndClose(response.Body)
	err := decodeError(body)
	switch {
	case err != nil && err.Kind != ErrUnavailable && err.Kind != ErrUndetermined:
		return err
	case err != nil:
		return x.fail(ctx, err)
	case response.StatusCode == http.StatusNotFound:
		return x.fail(ctx, newError(ErrConfiguration, "there is no /kv/v1: expected an entry port of Ferrite"))
	default:
		return x.fail(ctx, newError(ErrUndetermined, "unexpected response %s: %.*q", response.Status, errorBytesShown, body))
	}
}

// fail names the endpoint in err. Later requests use the next one, unless the caller has cancelled this request.
func (x exchange) fail(ctx context.Context, err *Error) error {
	hasTimedOut := errors.Is(ctx.Err(), context.DeadlineExceeded) || errors.Is(context.Cause(ctx), errSilent)
	if ctx.Err() == nil || hasTimedOut {
		x.leave()
	}
	if hasTimedOut {
		// Behind a load balancer, the idle connections may lead to the same hung node.
		x.http.CloseIdleConnections()
	}
	err.Message = x.endpoints[x.endpoint] + ": " + err.Message
	return err
}

func isHandshakeRejected(err error, isConnected bool) bool {
	if !isConnected && (errors.As(err, new(*tls.CertificateVerificationError)) || errors.As(err, new(tls.RecordHeaderError))) {
		return true
	}
	// In TLS 1.3, the server's verdict on our certificate arrives in place of the first response. Its alerts have no public type.
	var alert *net.OpError
	return errors.As(err, &alert) && alert.Op == "remote error" && strings.Contains(alert.Error(), "certificate")
}

func readAndClose(body io.ReadCloser) ([]byte, error) {
	defer body.Close()
	return io.ReadAll(io.LimitReader(body, responseBytesMax))
}

// repeatable converts the error of a request for which it does not matter whether it took effect.
func repeatable(err error) error {
	for _, kind := range []error{ErrUndetermined, ErrConflict} {
		if details := asKind(err, kind); details != nil {
			return newError(ErrUnavailable, "%s", details.Message)
		}
	}
	return err
}
