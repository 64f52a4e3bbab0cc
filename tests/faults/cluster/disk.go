package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// disk is the ext4 file system of one member, in an image file. So it can be filled and broken
// without affecting anything else.
type disk struct {
	image string
	at    string // where it is mounted
	loop  string // "loop3"
}

const (
	diskSize       = 1 << 30 // the image is sparse, so only written blocks use space
	diskPerPayment = 16 << 10
)

func newDisk(image, at string, size int64) (*disk, error) {
	file, err := os.Create(image)
	if err != nil {
		return nil, err
	}
	err = file.Truncate(size)
	file.Close()
	if err != nil {
		return nil, err
	}
	// Reserve no blocks for root: the members run as root, and the disk must be full for them, too.
	if err := run("", "mkfs.ext4", "-q", "-F", "-m", "0", image); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(at, 0o755); err != nil {
		return nil, err
	}
	d := &disk{image: image, at: at}
	return d, d.mount()
}

func (d *disk) mount() error {
	if err := run("", "mount", "-o", "loop,errors=remount-ro", d.image, d.at); err != nil {
		return err
	}
	mounts, err := os.ReadFile("/proc/self/mounts")
	if err != nil {
		return err
	}
	for line := range strings.Lines(string(mounts)) {
		if fields := strings.Fields(line); len(fields) > 1 && fields[1] == d.at {
			d.loop = filepath.Base(fields[0])
			return nil
		}
	}
	return fmt.Errorf("%s is not mounted", d.at)
}

func (d *disk) ballast() string { return filepath.Join(d.at, "ballast") }

// fill fills the disk, except for this many bytes.
func (d *disk) fill(leave int64) error {
	var stat unix.Statfs_t
	if err := unix.Statfs(d.at, &stat); err != nil {
		return err
	}
	size := int64(stat.Bavail)*stat.Bsize - leave
	if size <= 0 {
		return nil
	}
	file, err := os.Create(d.ballast())
	if err != nil {
		return err
	}
	defer file.Close()
	return unix.Fallocate(int(file.Fd()), 0, 0, size)
}

// empty frees the space, and syncs this. Otherwise, a power cut a moment later would fill the disk
// again.
func (d *disk) empty() error {
	if err := os.Remove(d.ballast()); errors.Is(err, os.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	root, err := os.Open(d.at)
	if err != nil {
		return err
	}
	defer root.Close()
	return root.Sync()
}

// readOnly makes the file system read-only while files are open, as the kernel does after a disk
// error.
func (d *disk) readOnly() error {
	return os.WriteFile(fmt.Sprintf("/sys/fs/ext4/%s/trigger_fs_error", d.loop), []byte("1"), 0o644)
}

// fail makes every later write and sync fail with an I/O error. Data that was not synced is lost,
// as in a power cut.
func (d *disk) fail() error {
	const shutdown, withoutFlush = 0x8004587d, 2
	root, err := os.Open(d.at)
	if err != nil {
		return err
	}
	defer root.Close()
	if err := unix.IoctlSetPointerInt(int(root.Fd()), shutdown, withoutFlush); err != nil {
		return fmt.Errorf("shutting down the file system: %w", err)
	}
	return nil
}

// replug unmounts the file system and mounts it again. It then works, and contains only what had
// reached the disk. No files may be open.
func (d *disk) replug() error {
	if err := unix.Unmount(d.at, 0); err != nil {
		return fmt.Errorf("unmounting %s: %w", d.at, err)
	}
	return d.mount()
}
