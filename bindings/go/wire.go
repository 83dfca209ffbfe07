package ferrite

// The JSON of the HTTP API, which an entry port describes at /kv/v1/openapi.yaml.

import (
	"cmp"
	"encoding/hex"
	"encoding/json"
	"time"
	"unicode/utf8"
)

const recordOverheadBytes = 64

// A blob is a key or a value: a string if it is text, and otherwise {"hex": "..."}.
type blob []byte

type hexBlob struct {
	Hex string `json:"hex"`
}

// MarshalJSON uses hexadecimal also for text whose escapes would be longer.
func (b blob) MarshalJSON() ([]byte, error) {
	if utf8.Valid(b) {
		if text, err := json.Marshal(string(b)); len(text) <= 2*len(b)+len(`{"hex":""}`) {
			return text, err
		}
	}
	return json.Marshal(hexBlob{hex.EncodeToString(b)})
}

// UnmarshalJSON leaves an empty value non-nil, so that it differs from a missing one.
func (b *blob) UnmarshalJSON(data []byte) error {
	if data[0] == '"' {
		var text string
		err := json.Unmarshal(data, &text)
		*b = append(blob{}, text...)
		return err
	}
	var digits *hexBlob
	err := json.Unmarshal(data, &digits)
	if err == nil && digits != nil {
		*b, err = hex.DecodeString(digits.Hex)
	}
	return err
}

// newBlob copies data, so that the caller can reuse its buffer. The result is never nil, which would omit its field.
func newBlob(data []byte) blob {
	return append(blob{}, data...)
}

type span struct {
	Key   blob `json:"key,omitzero"`
	Start blob `json:"start,omitempty"`
	End   blob `json:"end,omitempty"`
}

// A readRequest is a get, a batch-get or a scan.
type readRequest struct {
	span
	Keys     []blob `json:"keys,omitzero"`
	Limit    int    `json:"limit,omitzero"`
	Reverse  bool   `json:"reverse,omitzero"`
	KeysOnly bool   `json:"keys_only,omitzero"`
	TS       uint64 `json:"ts,string,omitzero"`
	// StaleSnapshot replaces TS.
	StaleSnapshot string `json:"stale_snapshot,omitzero"`

	inTxn bool
}

type readResponse struct {
	TS      uint64      `json:"ts,string"`
	Entry   *wireEntry  `json:"entry"`
	Entries []wireEntry `json:"entries"`
	Next    *span       `json:"next"`
}

type wireEntry struct {
	Key         blob   `json:"key"`
	Value       blob   `json:"value"`
	CommitTS    uint64 `json:"commit_ts,string"`
	ExpiresAtMs int64  `json:"expires_at_ms"`
}

func (e wireEntry) entry() Entry {
	entry := Entry{Key: e.Key, Value: e.Value, CommitTS: e.CommitTS}
	if e.ExpiresAtMs != 0 {
		entry.ExpiresAt = time.UnixMilli(e.ExpiresAtMs)
	}
	return entry
}

// A writeRequest is a commit if it has reads, and otherwise an apply.
type writeRequest struct {
	TS        uint64         `json:"ts,string,omitzero"`
	Reads     []span         `json:"reads,omitempty"`
	Checks    []wireCheck    `json:"checks,omitempty"`
	Mutations []wireMutation `json:"mutations,omitempty"`
	Token     string         `json:"token,omitempty"`
	// Hold replaces Token in a commit.
	Hold string `json:"hold,omitempty"`
}

// bytes estimates the size of the records that the request writes.
func (r writeRequest) bytes() (total int) {
	for _, mutation := range r.Mutations {
		total += len(mutation.Key) + len(mutation.Value) + recordOverheadBytes
	}
	return total
}

func (r writeRequest) route() string {
	if len(r.Reads) > 0 {
		return "commit"
	}
	return "apply"
}

type wireCheck struct {
	Key      blob    `json:"key"`
	Exists   *bool   `json:"exists,omitzero"`
	Value    blob    `json:"value,omitzero"`
	CommitTS *uint64 `json:"commit_ts,string,omitzero"`
	AtLeast  *int64  `json:"at_least,string,omitzero"`
	AtMost   *int64  `json:"at_most,string,omitzero"`
}

type wireMutation struct {
	Op     string `json:"op"`
	Key    blob   `json:"key"`
	Value  blob   `json:"value,omitzero"`
	Amount *int64 `json:"amount,string,omitzero"`
	wireExpiry
}

type wireExpiry struct {
	TTLMs       *int64 `json:"ttl_ms,omitzero"`
	ExpiresAtMs *int64 `json:"expires_at_ms,omitzero"`
	KeepTTL     bool   `json:"keep_ttl,omitzero"`
}

type writeResponse struct {
	CommitTS uint64        `json:"commit_ts,string"`
	Counters []json.Number `json:"counters"`
}

type watchRequest struct {
	span
	After             Checkpoint `json:"after"`
	Snapshot          bool       `json:"snapshot"`
	OldValues         bool       `json:"old_values"`
	ProgressMs        int64      `json:"progress_ms,omitzero"`
	SplitTransactions bool       `json:"split_transactions"`
	SkipErased        bool       `json:"skip_erased"`
}

type wireBatch struct {
	Changes    []wireChange `json:"changes"`
	Checkpoint Checkpoint   `json:"checkpoint"`
	Snapshot   bool         `json:"snapshot"`
}

type wireChange struct {
	wireEntry
	Kind     ChangeKind `json:"kind"`
	EndKey   blob       `json:"end_key"`
	OldValue blob       `json:"old_value"`
	StartTS  uint64     `json:"start_ts,string"`
	ValueTS  uint64     `json:"value_ts,string"`
	Expired  bool       `json:"expired"`
}

func (c wireChange) change() Change {
	entry := c.entry()
	entry.CommitTS = cmp.Or(c.ValueTS, c.CommitTS)
	return Change{Kind: c.Kind, Entry: entry, EndKey: c.EndKey, OldValue: c.OldValue, StartTS: c.StartTS, Expired: c.Expired}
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

// decodeError returns nil unless body is an error of the API. Anything else may come from a proxy, and so proves nothing.
func decodeError(body []byte) *Error {
	var response struct {
		Error struct {
			Code, Reason, Message, Token string
			Retryable                    *bool
			Key                          blob
			Index                        int
			Current                      *wireEntry
		}
	}
	wire := &response.Error
	if json.Unmarshal(body, &response) != nil || wire.Code == "" || wire.Retryable == nil {
		return nil
	}
	fallback := ErrRefused
	if *wire.Retryable {
		fallback = ErrUnavailable
	}
	kind := cmp.Or(kinds[wire.Code], fallback)
	err := &Error{Kind: kind, Reason: wire.Reason, Message: wire.Message, Key: wire.Key, Check: wire.Index, Token: wire.Token}
	if err.Reason == "" && (wire.Code == "invalid" || wire.Code == "too_large" || wire.Code == "check_failed") {
		err.Reason = wire.Code
	}
	if wire.Current != nil {
		current := wire.Current.entry()
		err.Current = &current
	}
	return err
}
