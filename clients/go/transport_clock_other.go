//go:build !linux

package tenure

import "time"

// bootTime is the clock for deadlines, which must include the time that the machine slept. On these
// systems, Go has no such clock without another module, so elapsed uses the wall clock.
func bootTime() time.Duration { return elapsed() }
