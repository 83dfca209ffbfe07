package main

import (
	"context"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/pingcap/kvproto/pkg/errorpb"
	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/rawkv"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/tikvrpc"
)

const undeterminedText = "result is undetermined"

// rawRegisters keeps each register in one raw key.
type rawRegisters struct {
	client *rawkv.Client
	prefix string
}

func connectRaw(o options, h *history) (workload, error) {
	ctx := context.Background()
	client, err := rawkv.NewClientWithOpts(ctx, o.pd, rawkv.WithAPIVersion(o.api), rawkv.WithKeyspace(o.keyspace))
	if err != nil {
		return nil, err
	}
	prefix, codec := o.prefix+"raw/", client.GetPDClient().(*tikv.CodecPDClient).GetCodec()
	rawkv.ClientProbe{Client: client}.SetRPCClient(&recorder{tikv.NewRPCClient(tikv.WithCodec(codec)), h, prefix})
	return &rawRegisters{client.SetAtomicForCAS(true), prefix}, nil
}

func (r *rawRegisters) read(register string) error {
	_, err := r.client.Get(context.Background(), []byte(r.prefix+register))
	return err
}

// step ignores errors and passes no values, because the recorder handles both.
func (r *rawRegisters) step(register string, random *rand.Rand) {
	ctx, key := context.Background(), []byte(r.prefix+register)
	if random.IntN(3) == 0 {
		_ = r.client.Put(ctx, key, nil)
	} else if value, err := r.client.Get(ctx, key); err == nil && random.IntN(2) == 0 {
		_, _, _ = r.client.CompareAndSwap(ctx, key, value, nil)
	}
}

// A recorder is the transport below client-go's retries. It records each attempt as an operation of its own. Each attempt also
// writes a value of its own, or a successful retry would hide that a rejected attempt took effect.
type recorder struct {
	tikv.Client
	history *history
	prefix  string
}

func (r *recorder) SendRequest(
	ctx context.Context, addr string, request *tikvrpc.Request, timeout time.Duration,
) (*tikvrpc.Response, error) {
	attempt, o := *request, operation{begin: r.history.now()}
	var key []byte
	switch body := request.Req.(type) {
	case *kvrpcpb.RawGetRequest:
		key = body.Key
	case *kvrpcpb.RawPutRequest:
		own := *body
		key, o.action, o.written = body.Key, put, r.history.uniqueValue()
		own.Value, attempt.Req = []byte(o.written), &own
	case *kvrpcpb.RawCASRequest:
		own := *body
		key, o.action, o.seen, o.written = body.Key, swap, string(body.PreviousValue), r.history.uniqueValue()
		own.Value, attempt.Req = []byte(o.written), &own
	default:
		return r.Client.SendRequest(ctx, addr, request, timeout)
	}
	if o.action != get {
		request = &attempt
	}
	response, err := r.Client.SendRequest(ctx, addr, request, timeout)
	if o = completed(o, response, err); o.action != get || o.outcome == done {
		r.history.record(strings.TrimPrefix(string(key), r.prefix), o)
	}
	return response, err
}

// completed adds the result of an attempt to its operation.
func completed(o operation, response *tikvrpc.Response, err error) operation {
	o.outcome = unknown
	if err != nil {
		return o
	}
	switch body := response.Resp.(type) {
	case *kvrpcpb.RawGetResponse:
		o.outcome, o.seen = outcomeOf(body.RegionError, body.Error), string(body.Value)
	case *kvrpcpb.RawPutResponse:
		o.outcome = outcomeOf(body.RegionError, body.Error)
	case *kvrpcpb.RawCASResponse:
		o.outcome = outcomeOf(body.RegionError, body.Error)
		if o.outcome == done && !body.Succeed {
			o.action, o.seen, o.written = get, string(body.PreviousValue), ""
		}
	}
	return o
}

// outcomeOf interprets the errors of a response. This client takes every region error to mean "not written".
func outcomeOf(regionError *errorpb.Error, text string) outcome {
	switch {
	case strings.Contains(text, undeterminedText):
		return unknown
	case regionError != nil || text != "":
		return rejected
	default:
		return done
	}
}
