package tenure

// The last known file of a setting. All clients use the same format: one line each for the SHA-256
// of the rest, the format's name, the version, the revision and the key, and then the content.
// Version 0, with revision 0 and no content, records that the key had no version. It has a format
// of its own, so that no reader takes it for an empty value. A file with other content is never
// replaced.

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

const (
	lastKnownFormat = "tenure-config 1"
	noVersionFormat = "tenure-no-config 1"
)

// lastKnownHeader matches what precedes the key in a file.
var lastKnownHeader = regexp.MustCompile(`^[0-9a-f]{64}\ntenure-(no-)?config 1\n\d+\n\d+\n`)

// configVersion is a version of a setting. The numbers alone do not identify it, because they can
// repeat after a purge or a restore.
type configVersion struct {
	number, revision uint64
	content          string
}

// noVersion is what the file has for a key without a version.
var noVersion configVersion

// storeNoVersion records that the key has no version, unless the file has a value.
func storeNoVersion(path, key string) error {
	if _, err := loadLastKnown(path, key); err == nil {
		return nil
	}
	return storeLastKnown(path, key, noVersion)
}

// forgetNoVersion removes the file if it says that the key has no version.
func forgetNoVersion(path, key string) error {
	if version, err := loadLastKnown(path, key); err != nil || version != noVersion {
		return nil
	}
	return os.Remove(path)
}

func storeLastKnown(path, key string, version configVersion) error {
	if err := refuseForeignFile(path, key); err != nil {
		return err
	}
	return replaceFile(path, []byte(lastKnownText(key, version)))
}

// refuseForeignFile fails unless the file is missing, is empty, or begins with a header for this key.
func refuseForeignFile(path, key string) error {
	text, err := readRegularFile(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}

	header := lastKnownHeader.Find(text)
	isOwn := header != nil && strings.HasPrefix(string(text[len(header):]), key+"\n")
	if len(text) > 0 && !isOwn {
		return errors.New("the file is not overwritten, because it does not hold this setting's last known value. " +
			"Name another file, or remove this one")
	}
	return nil
}

// readRegularFile refuses a device or a pipe, which might look empty, or never end.
func readRegularFile(path string) ([]byte, error) {
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return nil, errors.New("it is not a regular file")
	}
	return os.ReadFile(path)
}

// loadLastKnown refuses a file that is damaged, or belongs to another key.
func loadLastKnown(path, key string) (version configVersion, err error) {
	text, err := readRegularFile(path)
	if err != nil {
		return version, err
	}

	// Writing the version again checks the checksum, the format and the key.
	if lines := strings.SplitN(string(text), "\n", 5); len(lines) == 5 {
		fmt.Sscan(lines[2], &version.number)
		fmt.Sscan(lines[3], &version.revision)
		version.content = strings.TrimPrefix(lines[4], key+"\n")
	}
	if lastKnownText(key, version) != string(text) {
		return configVersion{}, errors.New("the file is damaged, or belongs to another key")
	}
	return version, nil
}

func lastKnownText(key string, version configVersion) string {
	format := lastKnownFormat
	if version == noVersion {
		format = noVersionFormat
	}

	rest := fmt.Sprintf("%s\n%d\n%d\n%s\n%s", format, version.number, version.revision, key, version.content)
	return fmt.Sprintf("%x\n%s", sha256.Sum256([]byte(rest)), rest)
}

// replaceFile replaces a file in one step, so a crash leaves either the old file or the new one.
// The file keeps its mode and owner, and a symbolic link to it stays a link.
func replaceFile(path string, text []byte) error {
	if target, err := filepath.EvalSymlinks(path); err == nil {
		path = target
	}

	file, err := os.CreateTemp(filepath.Dir(path), filepath.Base(path)+".*.tmp")
	if err != nil {
		return err
	}
	defer os.Remove(file.Name())

	if old, missing := os.Stat(path); missing == nil {
		copyOwner(file, old)
		err = file.Chmod(old.Mode())
	}
	_, unwritten := file.Write(text)
	if err := errors.Join(err, unwritten, file.Sync(), file.Close()); err != nil {
		return err
	}
	return os.Rename(file.Name(), path)
}
