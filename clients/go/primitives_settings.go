package tenure

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"time"
)

// silenceMax is how long a stream may be silent. The server sends something every 5 s.
const silenceMax = 15 * time.Second

// Settings follow a key of the configuration. Get returns the newest version that could be decoded.
type Settings[T any] struct {
	client *Client
	key    string
	file   string

	mu      sync.Mutex
	value   T
	version configVersion
	changed chan struct{}
}

type configVersion struct {
	Key      string `json:"key"`
	Version  uint64 `json:"version,string"`
	Revision uint64 `json:"revision,string"`
	Content  string `json:"content"`
	Bytes    []byte `json:"content_bytes,omitempty"`
	Digest   string `json:"digest"`
}

// SettingsOption is an option of FollowSettings.
type SettingsOption func(*settingsOptions)

type settingsOptions struct{ file string }

// LastKnown stores the newest version in a file. The program uses it if it starts while no server
// can be reached.
func LastKnown(file string) SettingsOption { return func(o *settingsOptions) { o.file = file } }

// FollowSettings reads a key of the configuration, and follows it until ctx ends.
//
//	limits := tenure.FollowSettings(ctx, client, "app/limits", Limits{Rate: 100},
//		tenure.LastKnown("limits.json"))
//	limits.Get().Rate
//
// It starts with the version of the server, or else with the last known version, or else with
// initial. If no server responds, this takes as long as the Timeout of the client. A version is
// decoded as JSON, unless T is string. If that fails, the error is logged, and the previous version
// remains.
func FollowSettings[T any](ctx context.Context, c *Client, key string, initial T, options ...SettingsOption) *Settings[T] {
	var o settingsOptions
	for _, option := range options {
		option(&o)
	}
	s := &Settings[T]{client: c, key: key, file: o.file, value: initial, changed: make(chan struct{})}
	s.load()
	starting, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	var reply struct{ Version configVersion }
	if err := c.Read(starting, "configs:get", Fields{"key": key}, &reply); err == nil {
		s.apply(reply.Version)
	} else if !errors.Is(err, ErrNotFound) || s.version.Version > 0 { // a key that was never published needs no warning
		c.log.Warn("tenure: starting without the settings of the server", "key", key,
			"version", s.version.Version, "error", err)
	}
	go s.follow(ctx)
	return s
}

// Get returns the current settings.
func (s *Settings[T]) Get() T {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.value
}

// Changed returns a channel that is closed at the next change.
func (s *Settings[T]) Changed() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.changed
}

func (s *Settings[T]) apply(version configVersion) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if version.Revision == s.version.Revision && version.Version == s.version.Version {
		return
	}
	value, err := decode[T](version)
	if err != nil {
		s.client.log.Warn("tenure: settings cannot be read, so the previous version remains",
			"key", s.key, "version", version.Version, "error", err)
		return
	}
	s.value, s.version = value, version
	close(s.changed)
	s.changed = make(chan struct{})
	if err := s.store(); err != nil {
		s.client.log.Warn("tenure: could not store the last known settings", "file", s.file, "error", err)
	}
}

func decode[T any](version configVersion) (value T, err error) {
	content := either(version.Content, version.Bytes)
	if text, ok := any(&value).(*string); ok {
		*text = content
		return value, nil
	}
	return value, json.Unmarshal([]byte(content), &value)
}

// follow keeps a watch stream open, and moves to the next member when the stream fails.
func (s *Settings[T]) follow(ctx context.Context) {
	resume, at := "", int(s.client.current.Load())
	for ctx.Err() == nil {
		if err := s.listen(ctx, at, &resume); err != nil {
			at++
		}
		select {
		case <-ctx.Done():
		case <-time.After(pauseMax):
		}
	}
}

func (s *Settings[T]) listen(ctx context.Context, at int, resume *string) error {
	client, fields, err := s.client.redirect("configs:watch", Fields{"key": s.key, "resume": *resume})
	if err != nil {
		return err
	}
	endpoint := client.endpoints[at%len(client.endpoints)]
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	silence := time.AfterFunc(silenceMax, cancel)
	defer silence.Stop()
	body, err := client.encode("configs:watch", fields, nil)
	if err != nil {
		return err
	}
	// A stream ends only after a failure, so the next one needs a new connection.
	defer client.dropIdle(endpoint, true)
	sentLogin := client.login.header()
	response, err := client.open(ctx, client.waits, endpoint, "configs:watch", body)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != 200 {
		client.login.reload(sentLogin) // a program that only follows settings makes no other call
		*resume = ""                   // the revision to resume from may have been compacted
		return fmt.Errorf("%s: %s", endpoint, response.Status)
	}
	lines := json.NewDecoder(response.Body)
	for {
		var line struct {
			Result *struct {
				Type    string
				Version configVersion
				Resume  string
			}
		}
		if err := lines.Decode(&line); err != nil {
			if err == io.EOF {
				return nil
			}
			return err
		}
		if line.Result == nil {
			return errors.New("the member has ended the stream")
		}
		silence.Reset(silenceMax)
		// If the key is deleted, the program keeps its settings.
		if line.Result.Type == "PUT" {
			s.apply(line.Result.Version)
		}
		if line.Result.Resume != "" {
			*resume = line.Result.Resume
		}
	}
}

// store replaces the file in one step, so a crash leaves either the old file or the new one. The
// file keeps its mode and owner, and a symbolic link to it stays a link.
func (s *Settings[T]) store() error {
	if s.file == "" {
		return nil
	}
	text, err := json.MarshalIndent(s.version, "", "  ")
	if err != nil {
		return err
	}
	path := s.file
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
	_, unwritten := file.Write(append(text, '\n'))
	if err := errors.Join(err, unwritten, file.Sync(), file.Close()); err != nil {
		return err
	}
	return os.Rename(file.Name(), path)
}

// load reads the last known version. It ignores a file that is truncated or belongs to another key.
func (s *Settings[T]) load() {
	if s.file == "" {
		return
	}
	text, err := os.ReadFile(s.file)
	if errors.Is(err, os.ErrNotExist) {
		return
	}
	var version configVersion
	if err == nil {
		err = json.Unmarshal(text, &version)
	}
	sum := sha256.Sum256([]byte(either(version.Content, version.Bytes)))
	if err == nil && (version.Key != s.key || version.Digest != hex.EncodeToString(sum[:])) {
		err = errors.New("the file is damaged, or belongs to another key")
	}
	var value T
	if err == nil {
		value, err = decode[T](version)
	}
	if err != nil {
		s.client.log.Warn("tenure: the last known settings cannot be read", "file", s.file, "error", err)
		return
	}
	s.value, s.version = value, version
}
