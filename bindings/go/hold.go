package ferrite

// Locks the keys on which a run keeps losing. Turns do not help against a writer that takes none, such as a stream of batches.
// crates/client/src/txn/apply/hold.rs explains the protocol. A commit validates its reads anyway, so a run can do without a hold.

import "time"

const (
	// A run locks after this many conflicts, and only keys on which it has lost more than once.
	conflictsBeforeHold = 3
	heldKeysMax         = 256
)

type holdRequest struct {
	Keys   []blob `json:"keys"`
	TermMs int64  `json:"term_ms"`
}

// holdLostKeys precedes an attempt. The last one took as long as attempt.
func (s *seat) holdLostKeys(attempt time.Duration) {
	request := holdRequest{TermMs: termAfter(attempt).Milliseconds()}
	for key, losses := range s.losses {
		if losses > 1 && len(request.Keys) < heldKeysMax {
			request.Keys = append(request.Keys, blob(key))
		}
	}
	if s.conflicts < conflictsBeforeHold || len(request.Keys) == 0 {
		return
	}
	var response struct{ Hold string }
	if s.turns.transport.post(s.attempts, halfOfRest(s.attempts), "hold", request, &response) == nil {
		s.hold = response.Hold
	}
}

// takeHold returns "" if the attempt has no hold. The seat is nil outside a run.
func (s *seat) takeHold() (hold string) {
	if s != nil {
		hold, s.hold = s.hold, ""
	}
	return hold
}

// releaseHold ends a hold that no commit has used. After an error, it expires.
func (s *seat) releaseHold() {
	if hold := s.takeHold(); hold != "" {
		_ = s.turns.post("outcome", map[string]string{"token": hold}, new(struct{}))
	}
}
