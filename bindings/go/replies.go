package ferrite

// The bodies of responses. A field that this client does not know is skipped.

import (
	"cmp"
	"time"

	"ferrite/internal/msgpack"
)

// A reply has the fields of all responses and of all messages of streams.
type reply struct {
	ts, clusterID uint64
	entries       []Entry
	// next is the rest of a scan.
	next     *Range
	needsEnd bool
	// stream has the further pages of a scan.
	stream *exchange

	commitTS       uint64
	counters       []int64
	token, outcome string
	lockID, ticket uint64
	point          recoveryPoint

	batch ChangeBatch
	// newestTS is that of the latest commit in batch.
	newestTS uint64

	err *Error
}

// A wireError has the fields of an error that say what to do about it.
type wireError struct {
	Code, Reason, Message string
	Retryable             bool
}

// kinds has the error codes that are more specific than their field "retryable".
var kinds = map[string]error{
	"check_failed": ErrCheckFailed,
	"conflict":     ErrConflict,
	"denied":       ErrDenied,
	"not_found":    ErrConfiguration,
	"too_old":      ErrTooOld,
	"undetermined": ErrUndetermined,
}

func decodeReply(body []byte) (r reply, isValid bool) {
	var invalid error
	d := msgpack.NewDecoder(body)
	for name := range d.Fields() {
		switch string(name) {
		case "ts":
			r.ts = d.Uint()
		case "cluster_id":
			r.clusterID = d.Uint()
		case "entry":
			r.entries = []Entry{decodeEntry(&d)}
		case "entries":
			r.entries = decodeList(&d, decodeEntry)
		case "next":
			r.next = new(decodeRange(&d))
		case "needs_end":
			r.needsEnd = d.Bool()
		case "commit_ts":
			r.commitTS = d.Uint()
		case "counters":
			r.counters = decodeList(&d, (*msgpack.Decoder).Int)
		case "token":
			r.token = d.Text()
		case "outcome":
			r.outcome = d.Text()
		case "id":
			r.lockID = d.Uint()
		case "ticket":
			r.ticket = d.Uint()
		case "stale_snapshot":
			r.point.snapshot = d.Text()
		case "stale_time_ms":
			r.point.timeMs = d.Int()
		case "changes":
			r.batch.Changes = decodeList(&d, r.decodeChange)
		case "checkpoint":
			r.batch.Checkpoint, invalid = ParseCheckpoint(d.Text())
		case "snapshot":
			r.batch.Snapshot = d.Bool()
		case "error":
			r.err = decodeError(&d)
		default:
			d.Skip()
		}
	}
	return r, d.IsDone() && invalid == nil
}

func decodeList[T any](d *msgpack.Decoder, decode func(*msgpack.Decoder) T) (items []T) {
	if count := d.Array(); count > 0 {
		items = make([]T, count)
	}
	for i := range items {
		items[i] = decode(d)
	}
	return items
}

func decodeRange(d *msgpack.Decoder) (keys Range) {
	for name := range d.Fields() {
		switch string(name) {
		case "start":
			keys.Start = d.Binary()
		case "end":
			keys.End = d.Binary()
		default:
			d.Skip()
		}
	}
	return keys
}

func decodeEntry(d *msgpack.Decoder) (entry Entry) {
	for name := range d.Fields() {
		entry.decodeField(d, name)
	}
	return entry
}

func (e *Entry) decodeField(d *msgpack.Decoder, name []byte) {
	switch string(name) {
	case "key":
		e.Key = d.Binary()
	case "value":
		e.Value = d.Binary()
	case "commit_ts":
		e.CommitTS = d.Uint()
	case "expires_at_ms":
		e.ExpiresAt = time.UnixMilli(d.Int())
	default:
		d.Skip()
	}
}

func (r *reply) decodeChange(d *msgpack.Decoder) (change Change) {
	var valueTS uint64
	for name := range d.Fields() {
		switch string(name) {
		case "kind":
			change.Kind = ChangeKind(d.Text())
		case "end_key":
			change.EndKey = d.Binary()
		case "old_value":
			change.OldValue = d.Binary()
		case "start_ts":
			change.StartTS = d.Uint()
		case "value_ts":
			valueTS = d.Uint()
		case "expired":
			change.Expired = d.Bool()
		default:
			change.decodeField(d, name)
		}
	}
	r.newestTS, change.CommitTS = max(r.newestTS, change.CommitTS), cmp.Or(valueTS, change.CommitTS)
	return change
}

// decodeError returns nil if the error has no code.
func decodeError(d *msgpack.Decoder) *Error {
	var wire wireError
	err := &Error{}
	for name := range d.Fields() {
		switch string(name) {
		case "code":
			wire.Code = d.Text()
		case "reason":
			wire.Reason = d.Text()
		case "message":
			wire.Message = d.Text()
		case "retryable":
			wire.Retryable = d.Bool()
		case "token":
			err.Token = d.Text()
		case "key":
			err.Key = d.Binary()
		case "index":
			err.Check = int(d.Int())
		case "current":
			err.Current = new(decodeEntry(d))
		case "in_turn":
			err.inTurn = d.Bool()
		case "hold":
			err.hold = d.Text()
		default:
			d.Skip()
		}
	}
	if wire.Code == "" {
		return nil
	}
	return wire.convert(err)
}

// convert completes and returns err.
func (w wireError) convert(err *Error) *Error {
	fallback := ErrRefused
	if w.Retryable {
		fallback = ErrUnavailable
	}
	err.Kind, err.Reason, err.Message = cmp.Or(kinds[w.Code], fallback), w.Reason, w.Message
	if err.Reason == "" && (w.Code == "invalid" || w.Code == "too_large" || w.Code == "check_failed") {
		err.Reason = w.Code
	}
	return err
}
