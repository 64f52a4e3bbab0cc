package tenure

import (
	"sync/atomic"
	"time"
)

var (
	startTime = time.Now()
	asleep    atomic.Int64 // the most that the wall clock has been ahead of the monotonic clock
)

// elapsed is the time since the start of the program. It includes the time that the machine slept,
// estimated as the most that the wall clock has been ahead of the monotonic clock. It never
// decreases. If the wall clock is set forward, leases end early, which is safe.
func elapsed() time.Duration {
	now := time.Now()
	return elapsedBy(now.Sub(startTime), now.Round(0).Sub(startTime.Round(0)))
}

func elapsedBy(monotonic, wall time.Duration) time.Duration {
	for {
		known := asleep.Load()
		ahead := int64(wall - monotonic)
		if ahead <= known {
			return monotonic + time.Duration(known)
		}
		asleep.CompareAndSwap(known, ahead)
	}
}
