// Package member starts a server for tests. The variable TENURE names its binary.
package member

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"syscall"
	"time"

	"tenure/internal/devserver"
)

// Timeout is the limit of every wait in the tests. It only ends a test that hangs.
const Timeout = time.Minute

// Start starts an empty server with these flags, and returns when it serves.
func Start(flags ...string) (address string, stop func(), err error) {
	binary := os.Getenv("TENURE")
	if binary == "" {
		return "", nil, errors.New("set TENURE to the binary of the server, such as target/release/tenure")
	}
	return devserver.Start(binary, flags...)
}

// Reserve returns a loopback address that refuses connections until a server listens on it. On
// Linux, a bound socket keeps the port from being assigned to others until this process exits.
func Reserve() string {
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	socket, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
	syscall.CloseOnExec(socket)
	err = errors.Join(err, syscall.SetsockoptInt(socket, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1),
		syscall.Bind(socket, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}}))
	address, unnamed := syscall.Getsockname(socket)
	if err = errors.Join(err, unnamed); err != nil {
		panic(err)
	}
	if runtime.GOOS != "linux" {
		syscall.Close(socket) // on other systems, a server could not bind the port while it is reserved
	}
	return fmt.Sprint("127.0.0.1:", address.(*syscall.SockaddrInet4).Port)
}
