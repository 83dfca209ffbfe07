package ferrite

// A multiplexed connection: one HTTP/1.1 request whose body and response consist of frames, as docs/internals/http-api.md defines
// them. One goroutine writes, so that concurrent requests share a packet and no caller blocks on the socket. Another one reads.
// A caller writes a small request itself if the socket is empty, because waking the writer would take longer.

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// frameHeadBytes has the length of the rest, the ID and the kind.
	frameHeadBytes = 9
	// responseBytesMax allows for the API's largest response.
	responseBytesMax = 256 << 20
	// A transfer of more than smallBytes reports its progress.
	smallBytes  = 32 << 10
	bufferBytes = 64 << 10
	// directBytes fit into any empty socket.
	directBytes = 8 << 10
	// silenceMax is three of the intervals in which a node sends at least a keep-alive.
	silenceMax = 15 * time.Second
	idleMax    = spareTokenAgeMax
	// lifeMin keeps many failing requests from each opening a connection.
	lifeMin = time.Second
)

// The kinds of frames that a client sends.
const (
	frameRequest byte = iota
	frameCancel
	frameCredit
)

// The kinds of frames that a node sends.
const (
	frameLast byte = iota
	framePart
	frameError
	frameKeepAlive
	frameLeave
)

type frame struct {
	kind byte
	body []byte
}

type connection struct {
	// opened is closed once socket is set, or the connection has failed.
	opened chan struct{}
	closed chan struct{}
	began  time.Time
	// hasOutput wakes the writer.
	hasOutput chan struct{}
	// progress is when a large transfer last moved, or nil.
	progress atomic.Pointer[time.Time]

	// writing is held while a chunk is written to out. It is locked after mu, and then only if it is free.
	writing sync.Mutex
	out     *bufio.Writer

	mu     sync.Mutex
	socket net.Conn
	lastID uint32
	calls  map[uint32]*inbox
	output [][]byte
	// isDrained says that the node has answered the last request, so it has read all earlier frames too.
	isDrained bool
	// isShared says that the last chunk was written while several calls were open, which are likely to send again together.
	isShared bool
	// idleSince is set by a keep-alive, and reset by a request.
	idleSince time.Time
	// A retired connection takes no further request, and closes after its last one.
	isRetired bool
	failure   *Error
}

// An inbox has the frames of one request. The credit of a stream bounds them.
type inbox struct {
	id      uint32
	arrived chan struct{}
	frames  []frame
}

// A watchedSocket fails if nothing arrives for too long, and notes the progress of large transfers.
type watchedSocket struct {
	net.Conn
	owner          *connection
	isReadingLarge bool
}

func newConnection() *connection {
	return &connection{
		began:     time.Now(),
		opened:    make(chan struct{}),
		closed:    make(chan struct{}),
		hasOutput: make(chan struct{}, 1),
		calls:     map[uint32]*inbox{},
	}
}

// run serves the connection until it fails. It passes the template of each spare token to onToken.
func (c *connection) run(open func(*watchedSocket) (io.Reader, *Error), onToken func(string)) {
	socket := &watchedSocket{owner: c}
	frames, failure := open(socket)
	c.out = bufio.NewWriterSize(socket, bufferBytes)
	c.mu.Lock()
	if c.socket = socket.Conn; c.failure != nil && c.socket != nil {
		_ = c.socket.Close()
	}
	c.mu.Unlock()
	if failure != nil {
		c.fail(failure)
	}
	if close(c.opened); failure == nil {
		go c.write()
		c.fail(newError(ErrUnavailable, "%v", c.read(socket, frames, onToken)))
	}
}

// begin sends a request, whose frame lacks only its ID. It returns nil if the connection takes no further one.
func (c *connection) begin(request []byte) *inbox {
	in := &inbox{arrived: make(chan struct{}, 1)}
	c.mu.Lock()
	if c.isRetired {
		c.mu.Unlock()
		return nil
	}
	for c.lastID++; c.calls[c.lastID] != nil; c.lastID++ {
	}
	in.id, c.calls[c.lastID], c.idleSince = c.lastID, in, time.Time{}
	binary.BigEndian.PutUint32(request[4:], in.id)
	if !c.isDrained || len(request) > directBytes || !c.writing.TryLock() {
		c.enqueue(request)
		c.mu.Unlock()
		return in
	}
	c.isDrained = false
	c.mu.Unlock()
	c.writeChunk(request)
	return in
}

// take returns the next frame of a request if it has arrived. Otherwise it returns the connection's error, if that has failed.
func (c *connection) take(in *inbox) (next frame, hasArrived bool, failure *Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(in.frames) == 0 {
		return frame{}, false, c.failure
	}
	next, in.frames[0], in.frames = in.frames[0], frame{}, in.frames[1:]
	return next, true, nil
}

// grant lets a stream send this many more bytes.
func (c *connection) grant(in *inbox, bytes int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.calls[in.id] == in {
		c.enqueue(binary.BigEndian.AppendUint32(appendFrameHead(nil, 4, in.id, frameCredit), uint32(bytes)))
	}
}

// cancel ends a request, unless the node has.
func (c *connection) cancel(in *inbox) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.calls[in.id] == in {
		c.enqueue(appendFrameHead(nil, 0, in.id, frameCancel))
		delete(c.calls, in.id)
		c.closeIfDone()
	}
}

func (c *connection) retire() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.isRetired = true
	c.closeIfDone()
}

// distrust follows a failed request. Behind a load balancer, a new connection can reach another node.
func (c *connection) distrust() {
	if time.Since(c.began) >= lifeMin {
		c.retire()
	}
}

func (c *connection) takesRequests() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !c.isRetired
}

func (c *connection) fail(failure *Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.close(failure)
}

// The caller of the next three holds mu.

func (c *connection) enqueue(frame []byte) {
	c.output, c.isDrained = append(c.output, frame), false
	signal(c.hasOutput)
}

func (c *connection) closeIfDone() {
	if c.isRetired && len(c.calls) == 0 {
		c.close(newError(ErrUnavailable, "the connection has been closed"))
	}
}

func (c *connection) close(failure *Error) {
	if c.failure != nil {
		return
	}
	for _, in := range c.calls {
		signal(in.arrived)
	}
	c.isRetired, c.failure, c.calls, c.output = true, failure, nil, nil
	if close(c.closed); c.socket != nil {
		// With TLS, this writes.
		go func() { _ = c.socket.Close() }()
	}
}

// write sends all waiting frames as one chunk.
func (c *connection) write() {
	var frames [][]byte
	for isShared := false; ; {
		select {
		case <-c.hasOutput:
		case <-c.closed:
			return
		}
		if isShared {
			// The other callers whose responses have arrived can then add their next requests.
			runtime.Gosched()
		}
		clear(frames)
		c.mu.Lock()
		frames, c.output, isShared = c.output, frames[:0], len(c.calls) > 1
		c.isShared = isShared
		c.mu.Unlock()
		if len(frames) > 0 {
			c.writing.Lock()
			c.writeChunk(frames...)
		}
	}
}

// writeChunk releases writing, which its caller holds.
func (c *connection) writeChunk(frames ...[]byte) {
	size := 0
	for _, frame := range frames {
		size += len(frame)
	}
	// Flush reports the error of any write.
	_, _ = c.out.Write(append(strconv.AppendInt(c.out.AvailableBuffer(), int64(size), 16), "\r\n"...))
	for _, frame := range frames {
		_, _ = c.out.Write(frame)
	}
	_, _ = c.out.WriteString("\r\n")
	err := c.out.Flush()
	if c.writing.Unlock(); err != nil {
		c.fail(newError(ErrUnavailable, "%v", err))
	}
}

func (c *connection) read(socket *watchedSocket, frames io.Reader, onToken func(string)) error {
	head := make([]byte, frameHeadBytes)
	for {
		if _, err := io.ReadFull(frames, head); err != nil {
			return err
		}
		size, id := binary.BigEndian.Uint32(head), binary.BigEndian.Uint32(head[4:])
		if size == 0 || size > responseBytesMax {
			return fmt.Errorf("a frame has %d bytes: expected 1 to %d", size, responseBytesMax)
		}
		payload := make([]byte, size)
		socket.isReadingLarge = size > smallBytes
		if _, err := io.ReadFull(frames, payload); err != nil {
			return err
		}
		socket.isReadingLarge = false
		bodyStart := 1 + int(payload[0])
		if bodyStart > len(payload) {
			return fmt.Errorf("a frame of %d bytes has a token of %d", size, payload[0])
		}
		if bodyStart > 1 {
			onToken(string(payload[1:bodyStart]))
		}
		c.deliver(id, frame{head[8], payload[bodyStart:]})
	}
}

func (c *connection) deliver(id uint32, next frame) {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch in := c.calls[id]; {
	case next.kind == frameLeave:
		c.isRetired = true
	case next.kind == frameKeepAlive && (c.idleSince.IsZero() || len(c.calls) > 0):
		c.idleSince = time.Now()
	case next.kind == frameKeepAlive:
		c.isRetired = c.isRetired || time.Since(c.idleSince) >= idleMax
	case next.kind < frameKeepAlive && in != nil:
		in.frames = append(in.frames, next)
		if signal(in.arrived); next.kind != framePart {
			delete(c.calls, id)
			c.isDrained = id == c.lastID && len(c.calls) == 0 && !c.isShared
		}
	}
	c.closeIfDone()
}

// untilSilent returns how long a request that allows this silence can still wait, because a large transfer may have delayed it.
func (c *connection) untilSilent(silence time.Duration) time.Duration {
	if last := c.progress.Load(); last != nil {
		return silence - time.Since(*last)
	}
	return 0
}

func (s *watchedSocket) Read(buffer []byte) (int, error) {
	// If this fails, so does the read.
	_ = s.SetReadDeadline(time.Now().Add(silenceMax))
	count, err := s.Conn.Read(buffer)
	if s.isReadingLarge {
		s.owner.progress.Store(new(time.Now()))
	}
	return count, err
}

func (s *watchedSocket) Write(data []byte) (written int, err error) {
	for written < len(data) && err == nil {
		var count int
		count, err = s.Conn.Write(data[written:min(len(data), written+bufferBytes)])
		if written += count; len(data) > smallBytes {
			s.owner.progress.Store(new(time.Now()))
		}
	}
	return written, err
}

func appendFrameHead(frame []byte, size int, id uint32, kind byte) []byte {
	return append(binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(frame, uint32(size)), id), kind)
}

func signal(channel chan struct{}) {
	select {
	case channel <- struct{}{}:
	default:
	}
}
