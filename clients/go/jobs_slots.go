package tenure

import (
	"context"
	"slices"
	"sync"
)

const (
	// jobsPerCall is how many jobs the server acknowledges or delivers in one call.
	jobsPerCall = 100
	// resultBytesPerCall keeps a call with many results below the size limit of a request.
	resultBytesPerCall = 256 << 10
)

// slots limits how many jobs a worker has, and collects the finished ones for its receive loop.
//
// A job holds a slot from its delivery until its outcome is stored, or until its ack is put into
// the call that asks for its successor.
type slots struct {
	size     int
	ackAlone func(*Job)    // returns when the ack is stored, or given up
	changed  chan struct{} // wakes the loop when a job has finished, or a slot is free

	mu           sync.Mutex
	taken        int
	finished     []*Job // their acks go into the next call
	isCollecting bool   // the next call comes soon, so an ack can wait for it
}

// receiveCall is what the next call of a receive loop does.
type receiveCall struct {
	finished []*Job // the jobs that it acknowledges
	max      int    // how many jobs it asks for
	mayWait  bool   // it is a long poll
}

func newSlots(size int, ackAlone func(*Job)) *slots {
	return &slots{size: size, ackAlone: ackAlone, changed: make(chan struct{}, 1)}
}

// awaitFree waits until a call can ask for a job, and returns false if ctx ends first.
func (s *slots) awaitFree(ctx context.Context) bool {
	for ctx.Err() == nil {
		s.mu.Lock()
		s.isCollecting = true
		hasFreeSlot := s.taken < s.size || len(s.finished) > 0
		s.mu.Unlock()
		if hasFreeSlot {
			return true
		}

		select {
		case <-s.changed:
		case <-ctx.Done():
		}
	}

	s.stopCollecting()
	return false
}

// planCall takes the finished jobs that fit into one call, and frees their slots.
func (s *slots) planCall(hasBacklog bool) receiveCall {
	s.mu.Lock()
	defer s.mu.Unlock()

	count := countForOneCall(s.finished)
	call := receiveCall{finished: slices.Clone(s.finished[:count])}
	s.finished = slices.Delete(s.finished, 0, count)
	s.taken -= count
	call.max = min(s.size-s.taken, jobsPerCall)

	expectsMoreAcks := len(s.finished) > 0 || hasBacklog && s.taken > 0
	call.mayWait = !expectsMoreAcks
	s.isCollecting = expectsMoreAcks
	return call
}

func countForOneCall(finished []*Job) int {
	bytes := 0
	for i, job := range finished {
		bytes += len(job.result)
		if i == jobsPerCall || bytes > resultBytesPerCall {
			return i
		}
	}
	return len(finished)
}

// take gives slots to the jobs that a call has delivered, before they start.
func (s *slots) take(count int) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.taken += count
	s.isCollecting = true // a quick job may finish before the loop waits for it
}

// finish passes a successful job to the next call, or else acknowledges it alone.
func (s *slots) finish(job *Job) {
	s.mu.Lock()
	isCollected := s.isCollecting
	if isCollected {
		s.finished = append(s.finished, job)
	}
	s.mu.Unlock()

	if isCollected {
		s.wakeLoop()
	} else {
		s.ackAndRelease(job)
	}
}

// release frees the slot of a job that needs no further call.
func (s *slots) release() {
	s.mu.Lock()
	s.taken--
	s.mu.Unlock()
	s.wakeLoop()
}

// retryAlone sends the acks of a failed call one by one. Their jobs hold slots again until then.
func (s *slots) retryAlone(jobs []*Job) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.taken += len(jobs)
	for _, job := range jobs {
		go s.ackAndRelease(job)
	}
}

// stopCollecting acknowledges finished jobs alone, because no call will come soon.
func (s *slots) stopCollecting() {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.isCollecting = false
	for _, job := range s.finished {
		go s.ackAndRelease(job)
	}
	s.finished = nil
}

// awaitIdle waits until all slots are free. The loop must have ended.
func (s *slots) awaitIdle() {
	for {
		s.mu.Lock()
		isIdle := s.taken == 0
		s.mu.Unlock()
		if isIdle {
			return
		}
		<-s.changed
	}
}

func (s *slots) ackAndRelease(job *Job) {
	s.ackAlone(job)
	s.release()
}

func (s *slots) wakeLoop() {
	select {
	case s.changed <- struct{}{}:
	default:
	}
}
