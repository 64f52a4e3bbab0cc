package tenure

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// progressMax is the size in bytes of the longest progress report that the server accepts.
	progressMax = 16 << 10
	// progressInterval is the least time between two extra heartbeats, and the timeout of each.
	progressInterval = time.Second
)

// ReportProgress shows a text on the web page and in [JobHandle.Status] while this attempt runs. It
// never blocks or fails. The newest text is sent at most about once a second, cut to 16 KiB.
func (j *Job) ReportProgress(text string) {
	if j.handler == nil { // a test of the handler has made this job
		return
	}

	heartbeat := func() { j.heartbeat(context.Background())(progressInterval) }
	j.progress.report(truncate(text, progressMax), heartbeat)
}

// progressReporter holds the text for a job's heartbeats, and sends an extra one when it changes.
// If that is lost, the next regular heartbeat carries the text.
type progressReporter struct {
	text        atomic.Pointer[string]
	isScheduled atomic.Bool // an extra heartbeat will read the text

	mu       sync.Mutex // held during an extra heartbeat
	next     time.Time  // the earliest time for another one
	isClosed bool
}

func (p *progressReporter) report(text string, heartbeat func()) {
	p.text.Store(&text)
	if !p.isScheduled.Swap(true) {
		go p.send(heartbeat)
	}
}

func (p *progressReporter) send(heartbeat func()) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.isClosed {
		return
	}
	if pause := time.Until(p.next); pause > 0 {
		time.AfterFunc(pause, func() { p.send(heartbeat) })
		return
	}

	p.next = time.Now().Add(progressInterval)
	p.isScheduled.Store(false)
	heartbeat()
}

// close waits for an extra heartbeat, which the server would count as stale after the job's outcome.
func (p *progressReporter) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isClosed = true
}
