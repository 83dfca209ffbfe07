package ferrite_test

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"

	"ferrite"
	"ferrite/ferritetest"
)

// Each connection breaks within its second event that has changes. The snapshot has two, so it is interrupted once.
func TestWatchResumesWithoutGapsOrDuplicates(t *testing.T) {
	t.Parallel()
	server, ctx := ferritetest.Start(t), t.Context()
	direct := server.Open(t)
	var connections atomic.Int32
	db := open(t, proxy(t, server, func(m *message) {
		switch {
		case m.Name != "watch":
			m.forward()
		case connections.Add(1) == 2:
			forwardEvents(m, 2)
		default:
			forwardEvents(m, 1)
		}
	}))
	must(direct.Apply(ctx, nil, ferrite.Put([]byte("a"), bytes.Repeat([]byte("0"), 1<<20)), ferrite.Put([]byte("b"), []byte("0"))))
	watch := must(db.Watch(ctx, ferrite.Range{}, ferrite.WatchOptions{Snapshot: true}))
	var seen []string
	for batch, err := range watch.All() {
		for _, change := range must(batch, err).Changes {
			seen = append(seen, fmt.Sprintf("%s=%.1s", change.Key, change.Value))
			must(direct.Apply(ctx, nil, ferrite.Add([]byte("b"), 1)))
		}
		if len(seen) >= 8 {
			is(t, db.Close(), nil)
		}
	}
	equal(t, strings.Join(seen[:8], " "), "a=0 b=0 b=1 b=2 b=3 b=4 b=5 b=6")
	equal(t, connections.Load() > 3, true)
}

func TestWatchEndsWithItsContextOrAPermanentError(t *testing.T) {
	t.Parallel()
	server := ferritetest.Start(t)
	ctx, cancel := context.WithCancel(t.Context())
	watch := must(server.Open(t).Watch(ctx, ferrite.Range{}, ferrite.WatchOptions{}))
	cancel()
	is(t, errorOf(watch.Next(t.Context())), context.Canceled)

	db := open(t, proxy(t, server, func(m *message) {
		begun, unknown := ferrite.Frame{Kind: ferrite.FramePart, Payload: []byte{0}}, ferrite.Answer(ferrite.FramePart, `{"new": 1}`)
		m.answer(begun, unknown, failure(`{"code": "too_old", "retryable": false}`))
	}))
	watch = must(db.Watch(t.Context(), ferrite.Range{}, ferrite.WatchOptions{After: ferrite.Checkpoint{TS: 1}}))
	is(t, errorOf(watch.Next(t.Context())), ferrite.ErrTooOld)
}

func TestWatchRejectsTheCheckpointOfAnotherCluster(t *testing.T) {
	t.Parallel()
	first, second := ferritetest.Start(t).Open(t), ferritetest.Start(t).Open(t)
	stored := must(first.Watch(t.Context(), ferrite.Range{}, ferrite.WatchOptions{})).Checkpoint().String()
	options := ferrite.WatchOptions{After: must(ferrite.ParseCheckpoint(stored))}
	is(t, errorOf(first.Watch(t.Context(), ferrite.Range{}, options)), nil)
	err := errorOf(second.Watch(t.Context(), ferrite.Range{}, options))
	is(t, err, ferrite.ErrRefused)
	equal(t, strings.Contains(err.Error(), "cluster"), true)
}

// forwardEvents passes on count events with changes, and half of the next.
func forwardEvents(m *message, count int) {
	for frame := range m.stream {
		if bytes.Contains(frame.Payload, []byte("key")) {
			if count--; count < 0 {
				m.SendHalf(frame)
				return
			}
		}
		m.Send(frame)
	}
}

func TestWatchThatIsNotReadDelaysNoOther(t *testing.T) {
	t.Parallel()
	db, ctx := ferritetest.Start(t).Open(t), t.Context()
	unread, read := must(db.Watch(ctx, ferrite.Range{}, ferrite.WatchOptions{})), must(db.Watch(ctx, ferrite.Range{}, ferrite.WatchOptions{}))
	const puts = 12
	for i := range puts {
		is(t, db.Put(ctx, fmt.Append(nil, i), make([]byte, 1<<20)), nil)
	}
	for _, watch := range []*ferrite.Watch{read, unread} {
		for seen := 0; seen < puts; {
			for _, change := range must(watch.Next(ctx)).Changes {
				equal(t, string(change.Key), fmt.Sprint(seen))
				seen++
			}
		}
	}
}
