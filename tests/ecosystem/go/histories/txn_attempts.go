package main

import (
	"context"
	"strings"
	"sync"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/tikvrpc"
)

// A stored value consists of the transaction's value, this separator, and the name of the prewrite attempt that wrote it.
const attemptSeparator = "@"

// A txnRecorder is the transport below client-go's retries of prewrites and commits.
type txnRecorder struct {
	tikv.Client
	history *history
	prefix  string
	mutex   sync.Mutex
	// The attempts that are in flight or got no response, by the transaction's start timestamp.
	unanswered map[uint64]int
}

func (r *txnRecorder) SendRequest(
	ctx context.Context, addr string, request *tikvrpc.Request, timeout time.Duration,
) (*tikvrpc.Response, error) {
	send := func(startTS uint64, attempt *tikvrpc.Request) (*tikvrpc.Response, error) {
		r.addUnanswered(startTS, 1)
		response, err := r.Client.SendRequest(ctx, addr, attempt, timeout)
		if err == nil {
			r.addUnanswered(startTS, -1)
		}
		return response, err
	}
	switch body := request.Req.(type) {
	case *kvrpcpb.CommitRequest:
		return send(body.StartVersion, request)
	case *kvrpcpb.PrewriteRequest:
		attempt := *request
		o := operation{action: put, outcome: rejected, written: r.history.uniqueValue(), begin: r.history.now()}
		attempt.Req = withAttempt(*body, o.written)
		response, err := send(body.StartVersion, &attempt)
		if err == nil && isRejectedPrewrite(response) {
			// A key is the prefix, a side of the split key, the register and a number.
			r.history.record(strings.Split(strings.TrimPrefix(string(body.PrimaryLock), r.prefix), "/")[1], o)
		}
		return response, err
	default:
		return r.Client.SendRequest(ctx, addr, request, timeout)
	}
}

func (r *txnRecorder) addUnanswered(startTS uint64, change int) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.unanswered[startTS] += change
	if r.unanswered[startTS] == 0 {
		delete(r.unanswered, startTS)
	}
}

func (r *txnRecorder) hasUnanswered(startTS uint64) bool {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return r.unanswered[startTS] > 0
}

// withAttempt adds the attempt's name to the values of a prewrite. client-go keeps the original mutations for its retries.
func withAttempt(prewrite kvrpcpb.PrewriteRequest, name string) *kvrpcpb.PrewriteRequest {
	originals := prewrite.Mutations
	prewrite.Mutations = nil
	for _, original := range originals {
		mutation := *original
		mutation.Value = []byte(string(original.Value) + attemptSeparator + name)
		prewrite.Mutations = append(prewrite.Mutations, &mutation)
	}
	return &prewrite
}

func isRejectedPrewrite(response *tikvrpc.Response) bool {
	body, isPrewrite := response.Resp.(*kvrpcpb.PrewriteResponse)
	return isPrewrite && (body.RegionError != nil || len(body.Errors) > 0)
}
