package ferrite_test

// The tests run against a real server, with a proxy in between that loses, delays and damages messages.

import (
	"bytes"
	"context"
	"errors"
	"io"
	"iter"
	"maps"
	"net/http"
	"net/http/httptest"
	"path"
	"reflect"
	"testing"
	"time"

	"ferrite"
	"ferrite/ferritetest"
)

// A message is a request at the proxy. If its handler does not answer, the client's connection breaks.
type message struct {
	http.ResponseWriter
	ctx        context.Context
	url, route string
	body       []byte
	headers    http.Header
	isAnswered bool
}

// proxy returns the address of a proxy of server.
func proxy(t *testing.T, server *ferritetest.Server, handle func(*message)) string {
	listener := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		m := &message{w, r.Context(), "http://" + server.Endpoint + r.RequestURI, path.Base(r.URL.Path), body, r.Header.Clone(), false}
		if err == nil {
			handle(m)
		}
		if !m.isAnswered {
			panic(http.ErrAbortHandler)
		}
	}))
	t.Cleanup(listener.Close)
	return listener.Listener.Addr().String()
}

func (m *message) isWrite() bool {
	return m.route == "apply" || m.route == "commit"
}

func (m *message) has(text string) bool {
	return bytes.Contains(m.body, []byte(text))
}

// open sends the request to the server.
func (m *message) open(ctx context.Context) *http.Response {
	request := must(http.NewRequestWithContext(ctx, http.MethodPost, m.url, bytes.NewReader(m.body)))
	request.Header = m.headers
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	return response
}

// deliver returns the server's response, which the client does not get.
func (m *message) deliver() (status int, body string) {
	response := m.open(context.Background())
	defer response.Body.Close()
	return response.StatusCode, string(must(io.ReadAll(response.Body)))
}

func (m *message) answer(status int, body string) {
	m.isAnswered = true
	m.WriteHeader(status)
	_, _ = io.WriteString(m, body)
}

func (m *message) forward() {
	response := m.open(context.Background())
	defer response.Body.Close()
	maps.Copy(m.Header(), response.Header)
	m.answer(response.StatusCode, string(must(io.ReadAll(response.Body))))
}

func open(t *testing.T, endpoints ...string) *ferrite.DB {
	db := must(ferrite.Open(ferrite.Config{Endpoints: endpoints, Timeout: time.Minute}))
	t.Cleanup(func() { _ = db.Close() })
	return db
}

// pairs returns the entries of a scan as "key=value".
func pairs(scan iter.Seq2[ferrite.Entry, error]) []string {
	found := []string{}
	for entry, err := range scan {
		found = append(found, string(must(entry, err).Key)+"="+string(entry.Value))
	}
	return found
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error {
	return err
}

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

// is checks the kind of err, which is nil for success.
func is(t *testing.T, err, kind error) {
	t.Helper()
	if !errors.Is(err, kind) {
		t.Fatalf("got the error %v, want %v", err, kind)
	}
}

func details(err error) (found *ferrite.Error) {
	errors.As(err, &found)
	return found
}
