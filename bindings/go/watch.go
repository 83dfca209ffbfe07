package ferrite

// Watches. A goroutine reads the server-sent events, and after a failure resumes at any entry port.

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"iter"
	"slices"
	"sync/atomic"
	"time"
)

// silenceMax is three of the intervals in which the server sends at least a comment.
const silenceMax = 15 * time.Second

// A ChangeKind says what a [Change] did.
type ChangeKind string

// The kinds of changes. The last two cover the keys from Key up to EndKey.
const (
	ChangePut         ChangeKind = "put"
	ChangeDelete      ChangeKind = "delete"
	ChangeDeleteRange ChangeKind = "delete_range"
	// ChangeIngest means that an import or a restore has written the range in bulk. Read it again.
	ChangeIngest ChangeKind = "ingest"
)

// A Change is one change of a watched key or range. Only a put has a Value.
type Change struct {
	Kind ChangeKind
	Entry
	// EndKey is empty for no bound, and for a single key.
	EndKey []byte
	// OldValue requires OldValues, and is nil if the key was absent.
	OldValue []byte
	// StartTS identifies the transaction. All initial values have the timestamp of their snapshot.
	StartTS uint64
	// Expired is true for the delete of a key that had expired.
	Expired bool
}

// A ChangeBatch has whole transactions in commit order. A batch without changes reports progress.
type ChangeBatch struct {
	Changes []Change
	// Checkpoint is the position after this batch. Pass it as After to resume.
	Checkpoint Checkpoint
	// Snapshot is true for initial values. The checkpoint is zero in all such batches but the last.
	Snapshot bool
}

// WatchOptions has the settings of [DB.Watch].
type WatchOptions struct {
	// After is the checkpoint above which changes are delivered. The default is now.
	After Checkpoint
	// Snapshot first delivers the values at that time as puts.
	Snapshot bool
	// OldValues adds the previous value to each change.
	OldValues bool
	// Progress is the time without changes after which an empty batch reports a newer checkpoint. The default is 5 seconds.
	Progress time.Duration
	// SplitTransactions delivers a transaction of more than 16 MiB in several batches, instead of failing. Its changes can then
	// be repeated after a broken connection.
	SplitTransactions bool
	// SkipErased continues when a range deletion has erased changes that were not delivered, instead of failing.
	SkipErased bool
}

// A Watch delivers the changes of a range without gaps or duplicates. Only one goroutine may read it at a time.
type Watch struct {
	// The cause of lifetime is the error that has ended the watch.
	lifetime   context.Context
	end        context.CancelCauseFunc
	batches    chan ChangeBatch
	checkpoint atomic.Pointer[Checkpoint]
}

// A follower has the state of a watch's goroutine.
type follower struct {
	*Watch
	transport *transport
	// request resumes the watch.
	request watchRequest
	// snapshotFrom is the first key whose initial value has not been delivered.
	snapshotFrom []byte
	// isAtCheckpoint is true if the last batch had no changes above its checkpoint.
	isAtCheckpoint bool
	pause          backoff
}

// Watch starts to watch a range. It continues through failures until ctx ends or [Watch.Close] is called.
func (db *DB) Watch(ctx context.Context, keys Range, options WatchOptions) (_ *Watch, err error) {
	// With an explicit start, a second connection gets the same snapshot.
	if err = db.checkOpen(); err == nil && options.After.TS == 0 {
		options.After, err = db.now(ctx)
	}
	if err != nil {
		return nil, err
	}
	watch := &Watch{batches: make(chan ChangeBatch)}
	watch.lifetime, watch.end = db.untilClosed(ctx)
	if options.Snapshot {
		watch.checkpoint.Store(&Checkpoint{})
	} else {
		watch.checkpoint.Store(&options.After)
	}
	f := &follower{Watch: watch, transport: db.transport, request: watchRequest{
		span:              keys.span(),
		After:             options.After,
		Snapshot:          options.Snapshot,
		OldValues:         options.OldValues,
		ProgressMs:        options.Progress.Milliseconds(),
		SplitTransactions: options.SplitTransactions,
		SkipErased:        options.SkipErased,
	}}
	first, err := f.connect()
	if err != nil {
		watch.end(err)
		return nil, err
	}
	go func() { watch.end(f.follow(first)) }()
	return watch, nil
}

// Next waits for the next batch. If ctx ends first, nothing is lost. Any other error has ended the watch.
func (w *Watch) Next(ctx context.Context) (ChangeBatch, error) {
	if w.lifetime.Err() == nil && ctx.Err() == nil {
		select {
		case batch := <-w.batches:
			w.checkpoint.Store(&batch.Checkpoint)
			return batch, nil
		case <-w.lifetime.Done():
		case <-ctx.Done():
		}
	}
	return ChangeBatch{}, cmp.Or(ctx.Err(), context.Cause(w.lifetime))
}

// All yields batches until the watch or its database is closed. Any other error is its last item.
func (w *Watch) All() iter.Seq2[ChangeBatch, error] {
	return func(yield func(ChangeBatch, error) bool) {
		for {
			batch, err := w.Next(context.Background())
			if errors.Is(err, ErrClosed) || !yield(batch, err) || err != nil {
				return
			}
		}
	}
}

// Checkpoint returns that of the last batch. Before the first, it is the watch's start, or zero if a snapshot comes first.
func (w *Watch) Checkpoint() Checkpoint {
	return *w.checkpoint.Load()
}

// Close ends the watch and any loop over it.
func (w *Watch) Close() {
	w.end(newError(ErrClosed, "the watch has been closed"))
}

// follow returns the error that ends the watch.
func (f *follower) follow(events *stream) error {
	err := f.forward(events)
	for errors.Is(err, ErrUnavailable) && f.pause.wait(f.lifetime) {
		if events, err = f.connect(); err == nil {
			err = f.forward(events)
		}
	}
	return err
}

func (f *follower) connect() (events *stream, err error) {
	err = f.transport.retry(f.lifetime, func(call context.Context) (err error) {
		events, err = openStream(f.lifetime, f.transport.exchange(), halfOfRest(call), f.request)
		return repeatable(err)
	})
	return events, err
}

// forward delivers the batches of one connection, until that fails. An event counts only once its empty line has arrived.
func (f *follower) forward(events *stream) error {
	defer events.close()
	lines := bufio.NewScanner(events)
	lines.Buffer(nil, responseBytesMax)
	var name string
	var data []byte
	for lines.Scan() {
		switch field, value, _ := bytes.Cut(lines.Bytes(), []byte(":")); {
		case string(field) == "event":
			name = string(bytes.TrimSpace(value))
		case string(field) == "data":
			data = bytes.Clone(value)
		case len(lines.Bytes()) == 0:
			if err := f.onEvent(name, data); err != nil {
				return events.ended(err)
			}
			// A part of a snapshot or of a split transaction would be sent again.
			if f.isAtCheckpoint && events.exchange.isLeftBehind() {
				return newError(ErrUnavailable, "the watch follows its client to another endpoint")
			}
			name, data = "", nil
		}
	}
	if errors.Is(lines.Err(), bufio.ErrTooLong) {
		return newError(ErrRefused, "a batch of the watch exceeds %d bytes", responseBytesMax)
	}
	return events.ended(newError(ErrUnavailable, "the watch was interrupted"))
}

func (f *follower) onEvent(name string, data []byte) *Error {
	var batch wireBatch
	switch {
	case name == "error":
		return cmp.Or(decodeError(data), newError(ErrRefused, "the watch has ended with an invalid error"))
	case name != "changes":
		return nil
	case json.Unmarshal(data, &batch) != nil:
		return newError(ErrRefused, "the watch has received an invalid batch")
	}
	isAhead := func(change wireChange) bool { return change.CommitTS > batch.Checkpoint.TS }
	f.isAtCheckpoint = batch.Checkpoint.TS != 0 && !slices.ContainsFunc(batch.Changes, isAhead)
	if batch.Snapshot {
		// Initial values come in key order, and a new connection repeats them.
		isDelivered := func(change wireChange) bool { return bytes.Compare(change.Key, f.snapshotFrom) < 0 }
		batch.Changes = slices.DeleteFunc(batch.Changes, isDelivered)
		if count := len(batch.Changes); count > 0 {
			f.snapshotFrom = Key(batch.Changes[count-1].Key).End
		}
	}
	if len(batch.Changes) == 0 && batch.Checkpoint.TS <= f.request.After.TS && !batch.Snapshot {
		return nil
	}
	if batch.Checkpoint.TS != 0 {
		f.request.After, f.request.Snapshot, f.pause = batch.Checkpoint, false, backoff{}
	}
	select {
	case f.batches <- ChangeBatch{mapped(batch.Changes, wireChange.change), batch.Checkpoint, batch.Snapshot}:
	case <-f.lifetime.Done():
	}
	return nil
}

// A stream is the response to a watch. It fails when a read gets nothing for too long, but not when the program reads slowly.
type stream struct {
	exchange exchange
	ctx      context.Context
	cancel   context.CancelCauseFunc
	silence  *time.Timer
	body     io.ReadCloser
}

func openStream(ctx context.Context, x exchange, limit limits, request watchRequest) (_ *stream, err error) {
	s := &stream{exchange: x}
	s.ctx, s.cancel = context.WithCancelCause(ctx)
	s.silence = time.AfterFunc(limit.silence, func() { s.cancel(errSilent) })
	defer s.silence.Stop()
	if s.body, err = x.open(s.ctx, limit, "watch", request, func() {}); err != nil {
		s.cancel(nil)
		return nil, err
	}
	return s, nil
}

func (s *stream) Read(buffer []byte) (int, error) {
	s.silence.Reset(silenceMax)
	defer s.silence.Stop()
	return s.body.Read(buffer)
}

// ended moves to the next endpoint if the watch can resume after err.
func (s *stream) ended(err *Error) error {
	if err.Kind == ErrUnavailable {
		return s.exchange.fail(s.ctx, err)
	}
	return err
}

func (s *stream) close() {
	s.cancel(nil)
	_ = s.body.Close()
}
