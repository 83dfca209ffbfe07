package ferrite

// The bodies of requests.

import "ferrite/internal/msgpack"

const (
	recordOverheadBytes = 64
	// exactMax is the largest count or ID that the API takes.
	exactMax = 1<<53 - 1
)

// newBlob copies data, so that the caller can reuse its buffer. The result is never nil, which would omit its field.
func newBlob(data []byte) []byte {
	return append([]byte{}, data...)
}

func noFields(*msgpack.Encoder) {}

func (r Range) encode(e *msgpack.Encoder) {
	if len(r.Start) > 0 {
		e.Field("start").Binary(r.Start)
	}
	if len(r.End) > 0 {
		e.Field("end").Binary(r.End)
	}
}

// A readRequest reads keys, or without those, scans a range.
type readRequest struct {
	keys    [][]byte
	scanned Range
	options scanOptions
	// At most one of the next three is set.
	ts            uint64
	staleSnapshot string
	run           *run

	inTxn bool
}

func (r *readRequest) request() request {
	result := request{name: "batch-get", fields: r.encode}
	switch {
	case len(r.keys) == 1:
		result.name = "get"
	case r.keys == nil && r.options.limit <= exactMax:
		result.name, result.lane, result.credit = "scan-all", laneBulk, scanWindowBytes
	case r.keys == nil:
		// Many such loops end within the first page.
		result.name, result.lane, result.credit = "scan-all", laneBulk, 1
	}
	if r.run != nil {
		result.lane = laneOfRun
	}
	for _, key := range r.keys {
		result.bytes += len(key) + 2
	}
	return result
}

func (r *readRequest) encode(e *msgpack.Encoder) {
	switch {
	case len(r.keys) == 1:
		e.Field("key").Binary(r.keys[0])
	case r.keys != nil:
		e.Field("keys").Array(len(r.keys))
		for _, key := range r.keys {
			e.Binary(key)
		}
	default:
		if r.scanned.encode(e); r.options.limit <= exactMax {
			e.Field("limit").Int(r.options.limit)
		}
		encodeFlag(e, "reverse", r.options.reverse)
		encodeFlag(e, "keys_only", r.options.keysOnly)
	}
	switch {
	case r.ts != 0:
		e.Field("ts").Uint(r.ts)
	case r.staleSnapshot != "":
		e.Field("stale_snapshot").String(r.staleSnapshot)
	case r.run != nil:
		e.Field("run").Uint(r.run.id)
	}
}

// A writeRequest is a commit if it has reads, and otherwise an apply.
type writeRequest struct {
	checks    []wireCheck
	mutations []wireMutation
	token     string
	lane      lane

	ts    uint64
	reads []wireRead
	run   *run
	// hold replaces token in the commit of a run.
	hold string
}

// bytes estimates the size of the records that the request writes.
func (r *writeRequest) bytes() (total int) {
	for _, mutation := range r.mutations {
		total += len(mutation.Key) + len(mutation.Value) + recordOverheadBytes
	}
	return total
}

func (r *writeRequest) request() request {
	result := request{name: "apply", fields: r.encode, bytes: r.bytes(), lane: r.lane, needsToken: r.token != ""}
	if len(r.reads) > 0 {
		result.name = "commit"
	}
	return result
}

func (r *writeRequest) encode(e *msgpack.Encoder) {
	if encodeList(e, "reads", r.reads, (*wireRead).encode); len(r.reads) > 0 {
		e.Field("ts").Uint(r.ts)
	}
	encodeList(e, "checks", r.checks, (*wireCheck).encode)
	encodeList(e, "mutations", r.mutations, (*wireMutation).encode)
	if r.hold != "" {
		e.Field("hold").String(r.hold)
	} else if r.token != "" {
		e.Field("token").String(r.token)
	}
	if r.run != nil {
		e.Field("run").Uint(r.run.id)
		e.Field("took_ms").Int(r.run.took().Milliseconds())
	}
}

// A wireRead is a key that a transaction has read, or else the part of a range that its scans have reached.
type wireRead struct {
	key  []byte
	scan *scanned
}

func (r *wireRead) encode(e *msgpack.Encoder) {
	if r.scan == nil {
		e.Field("key").Binary(r.key)
	} else if r.scan.reached.encode(e); r.scan.isReverse {
		e.Field("reverse_of").Map(r.scan.whole.encode)
	}
}

type wireCheck struct {
	Key, Value      []byte
	Exists          *bool
	CommitTS        *uint64
	AtLeast, AtMost *int64
}

func (c *wireCheck) encode(e *msgpack.Encoder) {
	switch e.Field("key").Binary(c.Key); {
	case c.Value != nil:
		e.Field("value").Binary(c.Value)
	case c.Exists != nil:
		e.Field("exists").Bool(*c.Exists)
	case c.CommitTS != nil:
		e.Field("commit_ts").Uint(*c.CommitTS)
	}
	encodeNumber(e, "at_least", c.AtLeast)
	encodeNumber(e, "at_most", c.AtMost)
}

type wireMutation struct {
	Op         string
	Key, Value []byte
	Amount     *int64
	wireExpiry
}

type wireExpiry struct {
	TTLMs, ExpiresAtMs *int64
	KeepTTL            bool
}

func (m *wireMutation) encode(e *msgpack.Encoder) {
	e.Field("op").String(m.Op)
	if e.Field("key").Binary(m.Key); m.Value != nil {
		e.Field("value").Binary(m.Value)
	}
	encodeNumber(e, "amount", m.Amount)
	encodeNumber(e, "ttl_ms", m.TTLMs)
	encodeNumber(e, "expires_at_ms", m.ExpiresAtMs)
	encodeFlag(e, "keep_ttl", m.KeepTTL)
}

func watchRequest(keys Range, options WatchOptions) request {
	return request{name: "watch", lane: laneBulk, credit: watchWindowBytes, fields: func(e *msgpack.Encoder) {
		keys.encode(e)
		if e.Field("after").String(options.After.String()); options.Progress.Milliseconds() != 0 {
			e.Field("progress_ms").Int(options.Progress.Milliseconds())
		}
		encodeFlag(e, "snapshot", options.Snapshot)
		encodeFlag(e, "old_values", options.OldValues)
		encodeFlag(e, "split_transactions", options.SplitTransactions)
		encodeFlag(e, "skip_erased", options.SkipErased)
	}}
}

func encodeList[T any](e *msgpack.Encoder, name string, items []T, encode func(*T, *msgpack.Encoder)) {
	if len(items) > 0 {
		e.Field(name).Array(len(items))
	}
	for i := range items {
		e.Map(func(e *msgpack.Encoder) { encode(&items[i], e) })
	}
}

func encodeFlag(e *msgpack.Encoder, name string, isSet bool) {
	if isSet {
		e.Field(name).Bool(true)
	}
}

func encodeNumber(e *msgpack.Encoder, name string, number *int64) {
	if number != nil {
		e.Field(name).Int(*number)
	}
}
