//go:build unix

package tenure

import (
	"os"
	"syscall"
)

// copyOwner copies the owner and the group of one file to another, as far as this process is
// permitted to.
func copyOwner(to *os.File, from os.FileInfo) {
	if owner, ok := from.Sys().(*syscall.Stat_t); ok && to.Chown(int(owner.Uid), int(owner.Gid)) != nil {
		to.Chown(-1, int(owner.Gid))
	}
}
