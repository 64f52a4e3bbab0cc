package main

// Detects stalls of the machine, by probing each process and member several times a second. The
// probes leave no gaps, so they also show a stall of this program and its proxies.

import (
	"sync/atomic"
	"time"

	"tenure.dev/tests/harness/launch"
)

const (
	probePause = 100 * time.Millisecond
	// A try of a heartbeat times out after this long.
	stallMin = 500 * time.Millisecond
)

type stallDetector struct {
	latest atomic.Pointer[time.Time]
}

func (d *stallDetector) hasStalledSince(since time.Time) bool {
	latest := d.latest.Load()
	return latest != nil && latest.After(since)
}

// watchProcess probes a process until it has ended.
func (d *stallDetector) watchProcess(p *process) {
	go d.watch(p.done, func() { _ = p.ready() }, func() bool { return true })
}

// watchMember probes a member until the channel is closed. A planned freeze is not a stall.
func (d *stallDetector) watchMember(c *cluster, m *launch.Member, done <-chan struct{}) {
	probe := func() { _, _ = c.send(m, "GET", "/v1/status", nil, "") }
	go d.watch(done, probe, func() bool { return c.canServe(m) })
}

// watch records a stall as soon as a probe is overdue, and so before the stall can have an effect.
func (d *stallDetector) watch(done <-chan struct{}, probe func(), shouldRespond func() bool) {
	watchdog := time.AfterFunc(probePause+stallMin, func() {
		if now := time.Now(); shouldRespond() {
			d.latest.Store(&now)
		}
	})
	defer watchdog.Stop()

	for {
		select {
		case <-done:
			return
		case <-time.After(probePause):
		}
		probe()
		watchdog.Reset(probePause + stallMin)
	}
}
