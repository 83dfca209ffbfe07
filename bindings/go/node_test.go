package ferrite

// The node's side of a multiplexed connection, for the fake nodes and the proxies of both test packages.

import (
	"bufio"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"time"

	"ferrite/internal/msgpack"
)

const (
	FrameLast  = frameLast
	FramePart  = framePart
	FrameError = frameError
)

// A Frame has the kind and everything after it.
type Frame struct {
	Kind    byte
	Payload []byte
}

// An Arrival is a request at a node. Its context ends when the client cancels it or disconnects.
type Arrival struct {
	context.Context
	Name    string
	Timeout time.Duration
	Frame   Frame
	id      uint32
	peer    *Peer
}

// A Peer is one end of a connection.
type Peer struct {
	net.Conn
	frames io.Reader
	// sending is a mutex on which the simulated clock can advance.
	sending chan struct{}
}

// Answer returns a frame whose body has the fields of a JSON object.
func Answer(kind byte, object string) Frame {
	var document any
	if err := json.Unmarshal([]byte(object), &document); err != nil {
		panic(err)
	}
	e := msgpack.Encoder{Bytes: []byte{0}}
	encodeAny(&e, document)
	return Frame{kind, e.Bytes}
}

func encodeAny(e *msgpack.Encoder, value any) {
	switch value := value.(type) {
	case string:
		e.String(value)
	case bool:
		e.Bool(value)
	case float64:
		e.Int(int64(value))
	case []any:
		e.Array(len(value))
		for _, item := range value {
			encodeAny(e, item)
		}
	case map[string]any:
		e.Map(func(e *msgpack.Encoder) {
			for name, field := range value {
				encodeAny(e.Field(name), field)
			}
		})
	}
}

// Serve calls handle in a goroutine for each request, until the connection ends. It ignores credit.
func Serve(socket net.Conn, handle func(*Arrival)) {
	defer socket.Close()
	opening, err := http.ReadRequest(bufio.NewReader(socket))
	if err != nil {
		return
	}
	_, _ = fmt.Fprintf(socket, "HTTP/1.1 200 OK\r\nContent-Type: %s\r\nTransfer-Encoding: chunked\r\n\r\n", framesType)
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	peer, cancels := &Peer{socket, opening.Body, make(chan struct{}, 1)}, map[uint32]context.CancelFunc{}
	go func() {
		for sleep(ctx, silenceMax/3) {
			peer.Send(0, Frame{frameKeepAlive, []byte{0}}, 0)
		}
	}()
	for {
		switch id, next, err := peer.Receive(); {
		case err != nil:
			return
		case next.Kind == frameCancel:
			cancels[id]()
		case next.Kind == frameRequest:
			arrival := &Arrival{Name: string(next.Payload[10 : 10+next.Payload[9]]), Frame: next, id: id, peer: peer}
			arrival.Timeout = time.Duration(binary.BigEndian.Uint32(next.Payload)) * time.Millisecond
			arrival.Context, cancels[id] = context.WithCancel(ctx)
			go handle(arrival)
		}
	}
}

// Connect opens a connection to a real node.
func Connect(address string) *Peer {
	socket := &watchedSocket{owner: newConnection()}
	frames, failure := (&transport{dial: newDialer(nil)}).handshake(address, socket)
	if failure != nil {
		return nil
	}
	return &Peer{socket.Conn, frames, make(chan struct{}, 1)}
}

// Send leaves out the last missing bytes of the frame.
func (p *Peer) Send(id uint32, next Frame, missing int) {
	whole := append(appendFrameHead(nil, len(next.Payload), id, next.Kind), next.Payload...)
	p.sending <- struct{}{}
	defer func() { <-p.sending }()
	if _, _ = fmt.Fprintf(p, "%x\r\n%s\r\n", len(whole)-missing, whole[:len(whole)-missing]); missing > 0 {
		_ = p.Close()
	}
}

func (p *Peer) Receive() (id uint32, next Frame, err error) {
	head := make([]byte, frameHeadBytes)
	if _, err = io.ReadFull(p.frames, head); err == nil {
		next = Frame{head[8], make([]byte, binary.BigEndian.Uint32(head))}
		_, err = io.ReadFull(p.frames, next.Payload)
	}
	return binary.BigEndian.Uint32(head[4:]), next, err
}

func (a *Arrival) Send(frames ...Frame) {
	for _, next := range frames {
		a.peer.Send(a.id, next, 0)
	}
}

// SendHalf breaks the connection within a frame.
func (a *Arrival) SendHalf(next Frame) {
	a.peer.Send(a.id, next, 1+len(next.Payload)/2)
}

func (a *Arrival) Disconnect() {
	_ = a.peer.Close()
}
