package ferrite

// Opens a multiplexed connection. No request is sent before the node has accepted it, so its errors leave no doubt about a write.

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"
)

const (
	dialTimeout     = 3 * time.Second
	framesType      = "application/vnd.ferrite.frames"
	errorBytesMax   = 4 << 10
	errorBytesShown = 100
	// tlsAlert begins the record with which a port that requires TLS answers plain text.
	tlsAlert = "\x15\x03"
)

type dialFunc func(ctx context.Context, network, address string) (net.Conn, error)

// newDialer calls tlsSource for each new connection. If it is nil, they are not encrypted.
func newDialer(tlsSource func() *tls.Config) dialFunc {
	dialer := &net.Dialer{Timeout: dialTimeout, Control: limitUnsent}
	if tlsSource == nil {
		return dialer.DialContext
	}
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		config := tlsSource().Clone()
		config.NextProtos = []string{"http/1.1"}
		return (&tls.Dialer{NetDialer: dialer, Config: config}).DialContext(ctx, network, address)
	}
}

// handshake connects socket, and returns the body of the node's response.
func (t *transport) handshake(address string, socket *watchedSocket) (io.Reader, *Error) {
	dialed, err := t.dial(context.Background(), "tcp", address)
	if err != nil {
		return nil, handshakeError(err)
	}
	socket.Conn = dialed
	target := url.URL{Path: "/kv/v1/multiplex"}
	if t.keyspace != "" {
		target.RawQuery = url.Values{"keyspace": {t.keyspace}}.Encode()
	}
	// If this fails, the read says why.
	_, _ = fmt.Fprintf(socket, "POST %s HTTP/1.1\r\nHost: %s\r\nContent-Type: %s\r\nTransfer-Encoding: chunked\r\n\r\n",
		&target, address, framesType)
	input := bufio.NewReaderSize(socket, bufferBytes)
	switch start, err := input.Peek(len(tlsAlert)); {
	case err != nil:
		return nil, handshakeError(err)
	case string(start) == tlsAlert:
		return nil, newError(ErrConfiguration, "the port requires TLS: set Config.TLS, or use a profile")
	}
	response, err := http.ReadResponse(input, nil)
	switch {
	case err != nil:
		return nil, handshakeError(err)
	case response.StatusCode == http.StatusOK && response.Header.Get("Content-Type") == framesType:
		return response.Body, nil
	case response.StatusCode == http.StatusOK || response.StatusCode == http.StatusNotFound:
		return nil, newError(ErrConfiguration, "there is no %s: expected an entry port of Ferrite 0.7 or later", target.Path)
	default:
		return nil, rejection(response)
	}
}

func rejection(response *http.Response) *Error {
	// A body that is cut off is not valid JSON, and so counts as a proxy's.
	body, _ := io.ReadAll(io.LimitReader(response.Body, errorBytesMax))
	var rejected struct{ Error wireError }
	if json.Unmarshal(body, &rejected) == nil && rejected.Error.Code != "" {
		return rejected.Error.convert(&Error{})
	}
	return newError(ErrUnavailable, "unexpected response %s: %.*q", response.Status, errorBytesShown, body)
}

func handshakeError(err error) *Error {
	// In TLS 1.3, the server's verdict on our certificate arrives in place of the response. Its alerts have no public type.
	var alert *net.OpError
	isAlert := errors.As(err, &alert) && alert.Op == "remote error" && strings.Contains(alert.Error(), "certificate")
	if isAlert || errors.As(err, new(*tls.CertificateVerificationError)) || errors.As(err, new(tls.RecordHeaderError)) {
		return newError(ErrConfiguration, "%v", err)
	}
	return newError(ErrUnavailable, "%v", err)
}
