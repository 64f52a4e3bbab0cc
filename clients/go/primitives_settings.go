package tenure

// Settings: a follower of one key of the configuration.
//
// A bad version must never become a default or a zero. So the program keeps what it uses until a
// version arrives that it accepts, and only such a version reaches the last known file. A program
// that has nothing to keep does not start, which halts a deployment.
//
// The initial value is only for a key without a version. In an outage, only the file can show that.

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strconv"
)

// Settings follow a key of the configuration. Their value is the newest version that the program
// has accepted.
type Settings[T any] struct{ *Follower[T] }

// Version returns the version of the current value, or 0 for the initial value.
func (s *Settings[T]) Version() uint64 {
	current, _ := s.snapshot()
	return current.version
}

// SettingsOption is an option of FollowSettings for the type T: Validate, LastKnown, InstanceName
// or InstanceLabels.
type SettingsOption[T any] func(*settingsOptions)

// AnySettingsOption is a SettingsOption for any type.
type AnySettingsOption = func(*settingsOptions)

type settingsOptions struct {
	file       string
	instance   string
	labels     []string
	validators []any // each is a func(T) error
}

// Validate refuses each version for which check returns an error, or panics. The initial value is
// not checked.
//
//	tenure.Validate(func(l Limits) error {
//		if l.Rate <= 0 {
//			return errors.New("the rate must be positive")
//		}
//		return nil
//	})
func Validate[T any](check func(T) error) SettingsOption[T] {
	return func(o *settingsOptions) { o.validators = append(o.validators, check) }
}

// LastKnown stores each accepted version in a file. The program starts with that version if the
// server cannot provide an acceptable one. The file also records that the key has no version, so
// that the program can start with the initial value in an outage. A file with other content is
// never overwritten.
func LastKnown(file string) AnySettingsOption { return func(o *settingsOptions) { o.file = file } }

// InstanceName decides whether this program is in the share that gets a candidate version. The name
// should survive a restart. By default, it is the host name.
func InstanceName(name string) AnySettingsOption {
	return func(o *settingsOptions) { o.instance = name }
}

// InstanceLabels let a roll-out select this program for a candidate version, such as by its region.
func InstanceLabels(labels map[string]string) AnySettingsOption {
	var pairs []string
	for name, value := range labels {
		pairs = append(pairs, name+"="+value)
	}
	slices.Sort(pairs)
	return func(o *settingsOptions) { o.labels = pairs }
}

// FollowSettings reads a key of the configuration, and follows it until ctx ends or the client is
// closed.
//
//	limits, err := tenure.FollowSettings(ctx, client, "app/limits", Limits{Rate: 100},
//		tenure.LastKnown("limits.last"))
//	limits.Get().Rate
//
// A version is decoded as JSON, unless T is string:
//   - A missing struct field keeps its value from initial.
//   - A map has exactly the published keys. A struct in it starts from the element of initial with
//     the same key, or else from zero. The elements of a slice always start from zero.
//   - An unknown field is logged as a warning. But if it is within two letters of a missing field,
//     the version is refused as misspelt.
//   - A bare null is refused, and so is a null for anything that cannot be nil.
//
// If a version is refused, or the key is deleted, the settings keep their value, log an error, and
// are stale. [Validate] adds the program's own checks.
//
// The program starts with the server's version, or else with its [LastKnown] version. It starts
// with initial only if the key has no version. In an outage, FollowSettings tries for the client's
// Timeout, and then needs the file to know that.
//
// In all other cases, FollowSettings fails: with the error of the outage, with ErrInvalid for a
// refused version, with the server's error, such as ErrDenied, or with the TLS error if either side
// refuses the other's certificate.
func FollowSettings[T any](
	ctx context.Context, c *Client, key string, initial T, options ...SettingsOption[T],
) (*Settings[T], error) {
	initial, err := deepCopy(initial) // the caller may modify its own
	if err != nil {
		return nil, invalid("the initial value of setting `%s` cannot be used: %v", key, err)
	}
	source := &settingsSource[T]{client: c, key: key, initial: initial}
	for _, option := range options {
		option(&source.settingsOptions)
	}

	watched := &watchedSource[T]{kind: "config", name: key, fetch: source.fetch}
	loop := newFollowLoop(ctx, c, subject{"setting", key}, watched)
	loop.follower.update(source.fallback())
	if err := source.start(loop); err != nil {
		loop.end()
		return nil, err
	}

	go loop.run()
	return &Settings[T]{loop.follower}, nil
}

type settingsSource[T any] struct {
	settingsOptions
	client  *Client
	key     string
	initial T

	hasStarted   bool
	hadNoVersion bool          // what the file has said at the start
	inUse        configVersion // zero while the program uses the initial value

	// The problem that was logged last, for as long as it lasts:
	refused   configVersion
	refusal   error // the reason for refusing it
	isDeleted bool
}

// fallback returns the value to use until the server provides one: the last known or the initial
// one.
func (s *settingsSource[T]) fallback() reading[T] {
	initial := reading[T]{isChange: true, value: s.initial}
	if s.file == "" {
		return initial
	}

	var value T
	version, err := loadLastKnown(s.file, s.key)
	if err == nil && version == noVersion {
		s.hadNoVersion = true
		return initial
	}
	if err == nil {
		value, err = s.parse(version)
	}
	if err != nil {
		if !errors.Is(err, os.ErrNotExist) {
			s.client.log.Warn("tenure: the last known settings cannot be read", "file", s.file, "error", err)
		}
		return initial
	}

	s.inUse = version
	return reading[T]{isChange: true, value: value, version: version.number}
}

// start makes the first sync, and returns an error if the program must not start.
func (s *settingsSource[T]) start(loop *followLoop[T]) error {
	err := loop.sync(loop.readUntil(bootTime() + s.client.timeout))
	s.hasStarted = true

	switch {
	case loop.follower.life.Err() != nil:
		return loop.follower.Err()
	case err == nil && !s.hasVersion():
		return loop.follower.Err() // a refused version, or nil
	case err == nil:
	case isOutage(err) && (s.hasVersion() || s.hadNoVersion):
		loop.markStale(err, slog.LevelWarn, s.describeInUse())
	case isOutage(err):
		return fmt.Errorf("%w. To start in an outage, setting `%s` needs its last known state, "+
			"which the option tenure.LastKnown stores in a file", err, s.key)
	case s.hasVersion():
		loop.markStale(err, slog.LevelError, s.describeInUse())
	default:
		return err
	}
	return nil
}

func (s *settingsSource[T]) fetch(ctx context.Context, read readFunc) (reading[T], error) {
	var reply struct {
		Version struct {
			Number      uint64 `json:"version,string"`
			Revision    uint64 `json:"revision,string"`
			Content     string `json:"content"`
			Bytes       []byte `json:"content_bytes"`
			IsCandidate bool   `json:"candidate"`
		}
	}
	body := Fields{"key": s.key, "instance": or(s.instance, hostname()), "labels": s.labels}
	err := read(ctx, "configs:get", body, &reply)
	if errors.Is(err, ErrNotFound) {
		return reading[T]{staleness: s.noteDeletion()}, nil
	}
	if err != nil {
		return reading[T]{}, err
	}

	got := reply.Version
	return s.consider(configVersion{got.Number, got.Revision, either(got.Content, got.Bytes)}, got.IsCandidate), nil
}

// consider accepts or refuses the version that the server has for this program.
func (s *settingsSource[T]) consider(version configVersion, isCandidate bool) reading[T] {
	s.isDeleted = false
	if version == s.refused {
		return reading[T]{staleness: s.refusedError(isCandidate)}
	}
	s.refused = configVersion{}
	if version == s.inUse {
		return reading[T]{}
	}

	value, err := s.parse(version)
	if err != nil {
		s.updateFile(forgetNoVersion)
		s.refused, s.refusal = version, err
		err = s.refusedError(isCandidate)
		if s.canContinue() {
			s.client.log.Error(err.Error())
		}
		return reading[T]{staleness: err}
	}

	// The file comes first, so that a restart never goes back to an older version.
	s.updateFile(func(path, key string) error {
		if err := storeLastKnown(path, key, version); err != nil {
			return errors.Join(err, forgetNoVersion(path, key))
		}
		return nil
	})
	s.inUse = version
	return reading[T]{isChange: true, value: value, version: version.number}
}

// updateFile changes the last known file, if there is one. A failure is only logged.
func (s *settingsSource[T]) updateFile(change func(path, key string) error) {
	if s.file == "" {
		return
	}
	if err := change(s.file, s.key); err != nil {
		s.client.log.Warn("tenure: could not store the last known settings", "file", s.file, "error", err)
	}
}

// parse decodes and validates a version. Both can run code of the program.
func (s *settingsSource[T]) parse(version configVersion) (value T, err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic: %v", cause)
		}
	}()

	value, unknownFields, err := decodeSettings(version.content, s.initial)
	if err != nil {
		return value, err
	}
	for _, check := range s.validators {
		if err := check.(func(T) error)(value); err != nil {
			return value, err
		}
	}

	if len(unknownFields) > 0 {
		message := fmt.Sprintf("tenure: version %d of setting `%s` has unknown fields", version.number, s.key)
		s.client.log.Warn(message, "fields", unknownFields)
	}
	return value, nil
}

func (s *settingsSource[T]) refusedError(isCandidate bool) error {
	verb := "rollback"
	if isCandidate {
		verb = "abort"
	} else if s.refused.number == 1 {
		verb = "delete"
	}
	number := strconv.FormatUint(s.refused.number, 10)
	command := s.client.operatorCommand("config "+verb, []string{s.key}, "--if-version", number)

	meanwhile := "The program has no last known version to start with"
	if s.canContinue() {
		meanwhile = "Meanwhile, the program uses " + s.describeInUse()
	}
	return fmt.Errorf("tenure: version %s of setting `%s` is refused: %w. Withdraw it with `%s`. %s (%w)",
		number, s.key, s.refusal, command, meanwhile, ErrInvalid)
}

// noteDeletion handles a key without a current version, and returns why that makes the value stale.
func (s *settingsSource[T]) noteDeletion() error {
	s.refused = configVersion{}
	if !s.hasVersion() {
		s.updateFile(storeNoVersion)
		return nil
	}

	remedy := "restart the program"
	if s.file != "" {
		remedy = fmt.Sprintf("remove the file `%s`, and restart the program", s.file)
	}
	err := fmt.Errorf("tenure: setting `%s` was deleted, so the program keeps %s. To use the default, %s (%w)",
		s.key, s.describeInUse(), remedy, ErrNotFound)

	if !s.isDeleted {
		s.isDeleted = true
		s.client.log.Error(err.Error())
	}
	return err
}

func (s *settingsSource[T]) hasVersion() bool { return s.inUse.number > 0 }

// canContinue reports whether the program runs even if it refuses the server's version.
func (s *settingsSource[T]) canContinue() bool { return s.hasStarted || s.hasVersion() }

func (s *settingsSource[T]) describeInUse() string {
	if s.hasVersion() {
		return fmt.Sprint("version ", s.inUse.number)
	}
	return "the default"
}
