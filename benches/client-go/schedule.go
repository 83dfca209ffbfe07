package main

import (
	"sync/atomic"
	"syscall"
	"time"
)

// A schedule decides when the operations of one run start. Its times are relative to the start of the run.
type schedule struct {
	request   request
	start     time.Time
	started   atomic.Int64
	hasFailed atomic.Bool
	// due hands the scheduled times of an open loop to the workers. It is nil in a closed loop.
	due chan time.Duration
}

func newSchedule(r request) *schedule {
	s := &schedule{request: r, start: time.Now()}
	if r.Rate > 0 {
		s.due = make(chan time.Duration)
		go s.dispatch()
	}
	return s
}

// next waits until an operation is due, and returns the time at which it was. It returns false at the end of the run.
func (s *schedule) next() (time.Duration, bool) {
	if s.due != nil {
		due, ok := <-s.due
		return due, ok
	}
	now := s.elapsed()
	return now, s.mayStart(now)
}

// dispatch spaces the operations evenly. While all workers are busy, they keep their scheduled times, and none is skipped.
func (s *schedule) dispatch() {
	defer close(s.due)
	for number := 0.0; ; number++ {
		due := time.Duration(number / s.request.Rate * float64(time.Second))
		if !s.mayStart(due) {
			return
		}
		// time.Sleep can be a millisecond late, which would count as latency. The loop repeats an interrupted sleep.
		for wait := due - s.elapsed(); wait > 0; wait = due - s.elapsed() {
			span := syscall.NsecToTimespec(wait.Nanoseconds())
			_ = syscall.Nanosleep(&span, nil)
		}
		s.due <- due
	}
}

func (s *schedule) mayStart(at time.Duration) bool {
	limit := s.request.Operations
	return !s.hasFailed.Load() && !s.isAfterDeadline(at) && (limit <= 0 || s.started.Add(1) <= limit)
}

func (s *schedule) isAfterDeadline(at time.Duration) bool {
	return s.request.Seconds > 0 && at.Seconds() >= s.request.Seconds
}

func (s *schedule) elapsed() time.Duration { return time.Since(s.start) }
