package ferrite

// One attempt of a request. It decides whether a failed one can have arrived.

import (
	"context"
	"encoding/binary"
	"errors"
	"math"
	"time"

	"ferrite/internal/msgpack"
)

const (
	serverTimeoutMax = time.Minute
	// requestBytes is enough for a request without its keys and values.
	requestBytes   = 192
	flagNeedsToken = 1
)

// A request is an operation of the API, which an entry port describes at /kv/v1/openapi.yaml.
type request struct {
	name   string
	fields func(*msgpack.Encoder)
	// bytes estimates the size of its keys and values.
	bytes int
	lane  lane
	// credit is how much a stream may send before the client grants more.
	credit     int
	needsToken bool
}

type exchange struct {
	*transport
	endpoint   int
	connection *connection
	inbox      *inbox
	// credit is what the stream could still send if nothing were on its way.
	credit  int
	isLarge bool
}

// post sends a request, and returns its response. If it may have arrived, but got no answer, it is undetermined.
func (x *exchange) post(ctx context.Context, limit limits, request request) (reply, error) {
	body, err := x.begin(callerOf(ctx), limit, request)
	if err != nil {
		return reply{}, err
	}
	return x.decode(body)
}

// begin sends a request, and returns the body of the first frame that answers it.
func (x *exchange) begin(ctx context.Context, limit limits, request request) ([]byte, error) {
	if ctx.Err() != nil || limit.silence <= 0 {
		return nil, newError(ErrUnavailable, "no time was left to send the request")
	}
	frame := request.frame(limit.server)
	if len(frame) > math.MaxInt32 {
		return nil, &Error{Kind: ErrRefused, Reason: "too_large", Message: "the request exceeds 2 GiB: write less at once"}
	}
	if x.credit, x.isLarge = request.credit, len(frame) > smallBytes; x.isLarge && request.lane == laneOrdinary {
		request.lane = laneBulk
	}
	silence := time.NewTimer(limit.silence)
	defer silence.Stop()
	for x.inbox == nil {
		x.connection = x.connect(x.endpoint, request.lane)
		if err := x.awaitOpen(ctx, silence); err != nil {
			return nil, err
		}
		if x.inbox = x.connection.begin(frame); x.inbox == nil {
			if _, _, failure := x.connection.take(&inbox{}); failure != nil {
				return nil, x.fail(newError(failure.Kind, "%s", failure.Message))
			}
		}
	}
	return x.receive(ctx, limit.silence, silence)
}

// next returns the next message of a stream, and keeps about window bytes on their way. A silence of 0 is unlimited.
func (x *exchange) next(ctx context.Context, silence time.Duration, window int) (reply, error) {
	if x.credit <= window/2 {
		x.connection.grant(x.inbox, window-x.credit)
		x.credit = window
	}
	var timer *time.Timer
	if silence > 0 {
		timer = time.NewTimer(silence)
		defer timer.Stop()
	}
	body, err := x.receive(ctx, silence, timer)
	switch x.credit -= len(body); {
	case err != nil:
		return reply{}, repeatable(err)
	case len(body) == 0:
		return reply{}, x.fail(newError(ErrUnavailable, "the stream was interrupted"))
	}
	message, err := x.decode(body)
	if err != nil {
		return reply{}, newError(ErrRefused, "the stream has sent an invalid message")
	}
	return message, nil
}

// close cancels the request, unless it has ended. The exchange can be nil.
func (x *exchange) close() {
	if x != nil && x.inbox != nil {
		x.connection.cancel(x.inbox)
	}
}

func (x *exchange) awaitOpen(ctx context.Context, silence *time.Timer) error {
	if isClosed(x.connection.opened) {
		return nil
	}
	select {
	case <-x.connection.opened:
		return nil
	case <-ctx.Done():
		return x.abandon(ErrUnavailable, ctx.Err())
	case <-silence.C:
		return x.abandon(ErrUnavailable, errSilent)
	}
}

func (x *exchange) receive(ctx context.Context, silence time.Duration, timer *time.Timer) ([]byte, error) {
	var expired <-chan time.Time
	if timer != nil {
		expired = timer.C
	}
	for {
		switch next, hasArrived, failure := x.connection.take(x.inbox); {
		case hasArrived && next.kind == frameError:
			return nil, x.rejection(next.body)
		case hasArrived:
			return next.body, nil
		case failure != nil:
			return nil, x.fail(newError(ErrUndetermined, "no response: %s", failure.Message))
		}
		select {
		case <-x.inbox.arrived:
		case <-ctx.Done():
			return nil, x.abandon(ErrUndetermined, ctx.Err())
		case <-expired:
			left := x.connection.untilSilent(silence)
			if left <= 0 {
				return nil, x.abandon(ErrUndetermined, errSilent)
			}
			timer.Reset(left)
		}
	}
}

// abandon stops waiting. Unless the caller has cancelled, later requests use another endpoint and a new connection.
func (x *exchange) abandon(kind, cause error) error {
	err, isCancelled := newError(kind, "no response: %v", cause), errors.Is(cause, context.Canceled)
	// The rest of a large upload would delay the requests behind it.
	if x.close(); x.isLarge {
		x.connection.retire()
	}
	if isCancelled {
		return err
	}
	x.connection.distrust()
	return x.fail(err)
}

func (x *exchange) decode(body []byte) (reply, error) {
	if message, isValid := decodeReply(body); isValid {
		return message, nil
	}
	return reply{}, x.fail(newError(ErrUndetermined, "the response is not that of an entry port"))
}

func (x *exchange) rejection(body []byte) error {
	message, err := x.decode(body)
	switch {
	case err != nil:
		return err
	case message.err == nil:
		return x.fail(newError(ErrUndetermined, "the response is an error without a code"))
	case message.err.Kind == ErrUnavailable || message.err.Kind == ErrUndetermined:
		x.connection.distrust()
		return x.fail(message.err)
	default:
		return message.err
	}
}

// fail names the endpoint in err. Later requests use the next one.
func (x *exchange) fail(err *Error) error {
	x.leave()
	err.Message = x.endpoints[x.endpoint] + ": " + err.Message
	return err
}

// frame leaves the ID at 0.
func (r request) frame(timeout time.Duration) []byte {
	frame := appendFrameHead(make([]byte, 0, requestBytes+r.bytes), 0, 0, frameRequest)
	frame = binary.BigEndian.AppendUint32(frame, uint32(max(1, min(timeout, serverTimeoutMax).Milliseconds())))
	frame = binary.BigEndian.AppendUint32(frame, uint32(r.credit))
	var flags byte
	if r.needsToken {
		flags = flagNeedsToken
	}
	encoder := msgpack.Encoder{Bytes: append(append(frame, flags, byte(len(r.name))), r.name...)}
	encoder.Map(r.fields)
	binary.BigEndian.PutUint32(encoder.Bytes, uint32(len(encoder.Bytes)-frameHeadBytes))
	return encoder.Bytes
}

func isClosed(channel <-chan struct{}) bool {
	select {
	case <-channel:
		return true
	default:
		return false
	}
}
