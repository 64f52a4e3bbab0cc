package tenure

import (
	"syscall"
	"time"
	"unsafe"
)

const clockBoottime = 7

// bootTime is the clock for deadlines: the time since this machine started, including the time that
// it slept. Go's monotonic clock stops while the machine sleeps, and the wall clock can be set
// back.
func bootTime() time.Duration {
	var now syscall.Timespec
	at := uintptr(unsafe.Pointer(&now))
	if _, _, failed := syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockBoottime, at, 0); failed != 0 {
		return elapsed() // a sandbox may forbid the system call
	}
	return time.Duration(now.Nano())
}
