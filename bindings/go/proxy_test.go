package ferrite_test

// The tests run against a real server, with a proxy in between that loses, delays and damages messages.

import (
	"bytes"
	"encoding/binary"
	"errors"
	"iter"
	"math"
	"net"
	"reflect"
	"slices"
	"testing"
	"time"

	"ferrite"
	"ferrite/ferritetest"
)

// A message is a request at the proxy. If its handler does not answer, the client's connection breaks.
type message struct {
	*ferrite.Arrival
	server     string
	isAnswered bool
}

// proxy returns the address of a proxy of server.
func proxy(t *testing.T, server *ferritetest.Server, handle func(*message)) string {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = listener.Close() })
	go func() {
		for socket, err := listener.Accept(); err == nil; socket, err = listener.Accept() {
			go ferrite.Serve(socket, func(arrival *ferrite.Arrival) {
				m := &message{Arrival: arrival, server: server.Endpoint}
				if handle(m); !m.isAnswered {
					m.Disconnect()
				}
			})
		}
	}()
	return listener.Addr().String()
}

func (m *message) isWrite() bool {
	return m.Name == "apply" || m.Name == "commit"
}

func (m *message) has(text string) bool {
	return bytes.Contains(m.Frame.Payload, []byte(text))
}

// stream sends the request to the server, with unlimited credit, and yields the frames that answer it.
func (m *message) stream(yield func(ferrite.Frame) bool) {
	peer := ferrite.Connect(m.server)
	if peer == nil {
		return
	}
	defer peer.Close()
	request := ferrite.Frame{Kind: m.Frame.Kind, Payload: bytes.Clone(m.Frame.Payload)}
	binary.BigEndian.PutUint32(request.Payload[4:], math.MaxUint32)
	for peer.Send(1, request, 0); ; {
		id, next, err := peer.Receive()
		if err != nil || id == 1 && (!yield(next) || next.Kind != ferrite.FramePart) {
			return
		}
	}
}

// deliver returns the server's response, which the client does not get.
func (m *message) deliver() []ferrite.Frame {
	return slices.Collect(m.stream)
}

func (m *message) answer(frames ...ferrite.Frame) {
	m.isAnswered = len(frames) > 0
	m.Send(frames...)
}

func (m *message) forward() {
	m.answer(m.deliver()...)
}

func succeeded(response []ferrite.Frame) bool {
	return len(response) > 0 && response[0].Kind != ferrite.FrameError
}

func success(object string) ferrite.Frame {
	return ferrite.Answer(ferrite.FrameLast, object)
}

func failure(object string) ferrite.Frame {
	return ferrite.Answer(ferrite.FrameError, `{"error": `+object+`}`)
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
