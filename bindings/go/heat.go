package ferrite

// Remembers the subjects whose turns were recently taken, which are called hot. A client that always wins has no conflict from
// which to learn that others wait, so it probes the turn of a subject that it keeps committing.

import (
	"hash/maphash"
	"maps"
	"sync"
	"time"
)

const (
	hotFor          = time.Second
	hasReadersFor   = 10 * time.Second
	heatSubjectsMax = 1024
	// Two probes of a subject are at least this far apart, in commits and in time.
	turnProbeCommits  = 16
	turnProbeInterval = 250 * time.Millisecond
	// A slow attempt counts as a further commit for each such time, because the others would wait too long for its probe.
	timePerCommit = 25 * time.Millisecond
)

var streakSeed = maphash.MakeSeed()

type heat struct {
	mu      sync.Mutex
	hot     map[string]*hotSubject
	streaks [heatSubjectsMax]streak
}

type hotSubject struct {
	until, hasReadersUntil time.Time
}

// A streak has the most frequent subject of its slot, by Boyer and Moore's majority vote.
type streak struct {
	hash      uint64
	commits   int
	nextProbe time.Time
}

// firstHot returns the position of the first hot subject or -1, and whether some runs only read it.
func (h *heat) firstHot(subjects []string) (position int, hasReaders bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for i, subject := range subjects {
		if hot := h.hot[subject]; hot != nil && time.Now().Before(hot.until) {
			return i, time.Now().Before(hot.hasReadersUntil)
		}
	}
	return -1, false
}

// onWait notes that the subject's turn was taken.
func (h *heat) onWait(subject string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	now := time.Now()
	if hot := h.hot[subject]; hot != nil {
		hot.until = now.Add(hotFor)
		return
	}
	if len(h.hot) == heatSubjectsMax {
		maps.DeleteFunc(h.hot, func(_ string, hot *hotSubject) bool { return now.After(hot.until) })
	}
	if len(h.hot) < heatSubjectsMax {
		h.hot[subject] = &hotSubject{until: now.Add(hotFor)}
	}
}

// onReader notes a run that began by reading the subject, and did not write it.
func (h *heat) onReader(subject string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if hot := h.hot[subject]; hot != nil {
		hot.hasReadersUntil = time.Now().Add(hasReadersFor)
	}
}

// onCommit notes a commit without a turn.
func (h *heat) onCommit(subject string, attempt time.Duration) (isProbeDue bool) {
	hash := maphash.String(streakSeed, subject)
	h.mu.Lock()
	defer h.mu.Unlock()
	slot := &h.streaks[hash%heatSubjectsMax]
	if slot.commits == 0 {
		slot.hash = hash
	}
	if slot.hash != hash {
		slot.commits--
		return false
	}
	slot.commits = min(slot.commits+1+int(attempt/timePerCommit), turnProbeCommits)
	if isProbeDue = slot.commits == turnProbeCommits && !time.Now().Before(slot.nextProbe); isProbeDue {
		slot.commits, slot.nextProbe = 0, time.Now().Add(turnProbeInterval)
	}
	return isProbeDue
}
