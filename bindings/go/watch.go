package ferrite

// Watches. A goroutine reads the stream, and after a failure resumes at any entry port.

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"
	"sync/atomic"
	"time"
)

// watchWindowBytes is how far a watch reads ahead of its program.
const watchWindowBytes = 512 << 10

// A ChangeKind says what a [Change] did.
type ChangeKind string

// The kinds of changes. The last two cover the keys from Key up to EndKey.
const (
	ChangePut         ChangeKind = "put"
	ChangeDelete      ChangeKind = "delete"
	ChangeDeleteRange ChangeKind = "delete_range"
	// ChangeIngest means that a bulk load, such as one of TiDB, has written the range. Read it again.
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
	keys      Range
	// options resume the watch.
	options WatchOptions
	// snapshotFrom is the first key whose initial value has not been delivered.
	snapshotFrom []byte
	pause        backoff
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
	f := &follower{Watch: watch, transport: db.transport, keys: keys.clone(), options: options}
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
func (f *follower) follow(events *exchange) error {
	err := f.forward(events)
	for errors.Is(err, ErrUnavailable) && f.pause.wait(f.lifetime) {
		if events, err = f.connect(); err == nil {
			err = f.forward(events)
		}
	}
	return err
}

func (f *follower) connect() (events *exchange, err error) {
	err = f.transport.retry(f.lifetime, func(call context.Context) error {
		events = f.transport.exchange()
		_, err := events.begin(f.lifetime, halfOfRest(call), watchRequest(f.keys, f.options))
		return repeatable(err)
	})
	return events, err
}

// forward delivers the batches of one stream, until that fails.
func (f *follower) forward(events *exchange) error {
	defer events.close()
	for {
		event, err := events.next(f.lifetime, 0, watchWindowBytes)
		if f.lifetime.Err() != nil {
			return context.Cause(f.lifetime)
		}
		if err != nil {
			return err
		}
		f.deliver(event.batch)
		// A part of a snapshot or of a split transaction would be sent again.
		if position := event.batch.Checkpoint.TS; position != 0 && event.newestTS <= position && events.isLeftBehind() {
			return newError(ErrUnavailable, "the watch follows its client to another endpoint")
		}
	}
}

func (f *follower) deliver(batch ChangeBatch) {
	if batch.Snapshot {
		// Initial values come in key order, and a new stream repeats them.
		isDelivered := func(change Change) bool { return bytes.Compare(change.Key, f.snapshotFrom) < 0 }
		batch.Changes = slices.DeleteFunc(batch.Changes, isDelivered)
		if count := len(batch.Changes); count > 0 {
			f.snapshotFrom = Key(batch.Changes[count-1].Key).End
		}
	}
	if len(batch.Changes) == 0 && batch.Checkpoint.TS <= f.options.After.TS && !batch.Snapshot {
		return
	}
	if batch.Checkpoint.TS != 0 {
		f.options.After, f.options.Snapshot, f.pause = batch.Checkpoint, false, backoff{}
	}
	select {
	case f.batches <- batch:
	case <-f.lifetime.Done():
	}
}
