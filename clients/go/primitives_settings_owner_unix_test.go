//go:build unix

package tenure

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

func TestTheSettingsFileKeepsItsModeOwnerAndLink(t *testing.T) {
	t.Parallel()
	client, file := connect(t), filepath.Join(t.TempDir(), "limits.json")
	check(t, os.WriteFile(file, nil, 0o600))
	check(t, os.Chmod(file, 0o664))
	check(t, os.Symlink(file, file+".link"))
	user, group := os.Getuid(), os.Getgid()
	if user == 0 {
		user, group = 65534, 65534
	}
	check(t, os.Chown(file, user, group))
	publish(t, client, "owned/limits", `{"rate": 100}`)
	followLimits(t, client, "owned/limits", LastKnown(file+".link"))
	text, err := os.ReadFile(file)
	check(t, err)
	info, err := os.Stat(file)
	check(t, err)
	owner := info.Sys().(*syscall.Stat_t)
	if !strings.Contains(string(text), "100") || info.Mode() != 0o664 || int(owner.Uid) != user || int(owner.Gid) != group {
		t.Fatal(string(text), info.Mode(), owner.Uid, owner.Gid)
	}
}
