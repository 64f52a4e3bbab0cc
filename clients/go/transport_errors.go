package tenure

import (
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
)

// A change has one of four outcomes: it was made, it was refused, it reached no server, or its
// outcome is unknown. Test for them with errors.Is. errors.As with a *RefusedError returns the
// facts of a refusal.
var (
	// ErrUnknown means that the change was sent, but no response arrived. It may have been applied,
	// or may still be. A second call would be a second change, so read the state first.
	ErrUnknown = errors.New("the outcome is unknown")
	// ErrUnavailable means that the call reached no server that could handle it. Nothing has
	// changed.
	ErrUnavailable = errors.New("no server could handle the call")
	// ErrLost means that the session has ended or the lock was revoked, so another process may hold
	// it. Stop writing.
	ErrLost = errors.New("lost")
)

// ErrRetryable lets the work of Step or Once state that nothing was done, so it can run again.
// It overrides the errors that fmt.Errorf wraps together with it, even a timeout:
//
//	return "", fmt.Errorf("%w: %w", tenure.ErrRetryable, err)
var ErrRetryable = errors.New("nothing was done")

// ErrAttemptEnded means that a step or a wait has no stored outcome, so this attempt of its job
// cannot continue. Return from the handler. See [Step] and [WaitFor].
var ErrAttemptEnded = errors.New("the attempt has ended")

// ErrJobTimeout means that an attempt has exceeded its JobTimeout. The cause of the handler's
// context wraps it, and so does the error that OnError gets.
var ErrJobTimeout = errors.New("the attempt timed out")

// errStopping cancels a job's context when the worker's grace period is over.
var errStopping = errors.New("the worker stopped before the handler had finished")

// errJobCancelled cancels the context of a job that was cancelled.
var errJobCancelled = fmt.Errorf("the job was cancelled (%w)", ErrCancelled)

// errAbandoned ends the leases of a handler that its worker has given up on.
var errAbandoned = fmt.Errorf("tenure: %w: the worker has abandoned this handler", ErrLost)

// errOtherCluster means that a member has lost its data and founded a new cluster, or that all
// members have.
var errOtherCluster = errors.New("two clusters can grant one lock twice. " +
	"If one member has lost its data, stop it and add it with `tenure member replace`. " +
	"If all have, restore a backup with `tenure restore --replace`, and this program continues. " +
	"Restart it only if you have no backup: a new cluster changes every effect key")

// Code is the reason of a refusal. It is also an error, so that errors.Is(err, ErrHeld) works.
type Code string

// The codes of refusals. Invalid calls that are not sent also return ErrInvalid.
const (
	ErrConflict          Code = "CONFLICT"            // a condition does not hold
	ErrHeld              Code = "HELD"                // another caller holds the resource
	ErrTimeoutWaiting    Code = "TIMEOUT_WAITING"     // the wait timed out
	ErrCancelled         Code = "CANCELLED"           // the wait was cancelled
	ErrDeadlock          Code = "DEADLOCK"            // the wait would never end
	ErrFenced            Code = "FENCED"              // the token is stale
	ErrSessionExpired    Code = "SESSION_EXPIRED"     // the session has ended
	ErrInFlight          Code = "IN_FLIGHT"           // another caller is doing the work
	ErrMismatch          Code = "MISMATCH"            // the key belongs to a different request
	ErrNeedsReconcile    Code = "NEEDS_RECONCILE"     // a person must check whether the work was done
	ErrDuplicate         Code = "DUPLICATE"           // the object already exists
	ErrResultNotRetained Code = "RESULT_NOT_RETAINED" // the work was done, but its result is not stored
	ErrCompacted         Code = "COMPACTED"           // the revision was compacted
	ErrTooLarge          Code = "TOO_LARGE"           // a value or a request exceeds its size limit
	ErrQuota             Code = "QUOTA"               // a quota is used up
	ErrRateLimited       Code = "RATE_LIMITED"        // too many calls: see RetryAfter
	ErrNoQuorum          Code = "NO_QUORUM"           // no majority of the members can be reached
	ErrStoreUnavailable  Code = "STORE_UNAVAILABLE"   // the database with the old keys is unavailable
	ErrUnauthenticated   Code = "UNAUTHENTICATED"     // the login is missing or wrong
	ErrDenied            Code = "DENIED"              // the user lacks the permission
	ErrNotFound          Code = "NOT_FOUND"           // the object does not exist
	ErrInvalid           Code = "INVALID"             // an argument is invalid
)

// errServerTimeout means that a member has given up on a call, which may still be applied.
const errServerTimeout Code = "TIMEOUT"

// Error returns the code.
func (c Code) Error() string { return string(c) }

// RefusedError is returned when the server refuses a call. Nothing has changed, unless WasApplied
// reports true.
type RefusedError struct {
	Code   Code              // the reason, which errors.Is compares
	Detail string            // one human-readable sentence
	Facts  map[string]string // machine-readable details, such as holder and token
	// Retryable means that the same call may succeed after RetryAfter.
	Retryable  bool
	RetryAfter time.Duration // 0 if the server has no estimate
	// Current is the current state of the key, after a conflict.
	Current *Record

	outcome string
	cluster uint64
	// An earlier try may have been applied. A server refuses some calls, such as those with an
	// outdated login, before it looks for such a try.
	followsLostTry bool
}

// WasApplied reports whether the change was made, but the server has not kept its response, or
// cannot send it.
func (r *RefusedError) WasApplied() bool { return r.outcome == "applied" }

// Error returns the detail and the code.
func (r *RefusedError) Error() string { return "tenure: " + r.Detail + " (" + string(r.Code) + ")" }

// Is makes errors.Is(err, ErrHeld) true for a refusal with that code. An unknown namespace has the
// code NOT_FOUND, but matches ErrInvalid instead, so that no caller takes it for an absent object.
func (r *RefusedError) Is(target error) bool {
	switch target {
	case errUndecided:
		return r.Facts["undecided"] == "true"
	case errStepBlocked:
		return isAny(r.Code, ErrInFlight, ErrQuota, ErrRateLimited) && r.Facts["step"] != ""
	case errStepUnknown:
		return r.Code == ErrNeedsReconcile && r.Facts["step"] != ""
	}

	if r.Code == ErrNotFound && r.Facts["namespace"] != "" {
		return target == ErrInvalid
	}
	return target == r.Code
}

// These match the refusals for which a job waits, instead of failing.
var (
	errUndecided   = errors.New("a Settle function has not decided")
	errStepBlocked = errors.New("a step is still running, or the server is at a limit")
	errStepUnknown = errors.New("a step's outcome is unknown")
)

func (r *RefusedError) markUndecided() { r.setFact("undecided", "true") }

func (r *RefusedError) setFact(name, value string) {
	if r.Facts == nil {
		r.Facts = map[string]string{}
	}
	r.Facts[name] = value
}

// UnmarshalJSON decodes application/problem+json.
func (r *RefusedError) UnmarshalJSON(text []byte) error {
	var problem struct {
		Code         Code              `json:"code"`
		Detail       string            `json:"detail"`
		Facts        map[string]string `json:"facts"`
		Retryable    bool              `json:"retryable"`
		RetryAfterMS int64             `json:"retry_after_ms,string"`
		Outcome      string            `json:"outcome"`
		Current      *Record           `json:"current"`
		Header       struct {
			Cluster uint64 `json:"cluster_id,string"`
		} `json:"header"`
	}
	if err := json.Unmarshal(text, &problem); err != nil {
		return err
	}
	*r = RefusedError{
		Code: problem.Code, Detail: problem.Detail, Facts: problem.Facts,
		Retryable: problem.Retryable, RetryAfter: millis(problem.RetryAfterMS),
		Current: problem.Current, outcome: problem.Outcome, cluster: problem.Header.Cluster,
	}
	return nil
}

// JobFailedError means that a job has ended without a result.
type JobFailedError struct {
	ID        string // identifies the job
	Key       string // the IdempotencyKey that it was enqueued with, or empty
	State     string // "dead" or "cancelled"
	LastError string // why it has ended, with the error of its last attempt; empty if it is deleted
}

// Error names the job, its state and its last error.
func (e *JobFailedError) Error() string {
	text := fmt.Sprintf("tenure: %s is %s: %s", jobName(e.ID, e.Key), e.State, e.LastError)
	return strings.TrimSuffix(text, ": ")
}

// jobName names a job in a message. People know a job by its key, and commands need its id.
func jobName(id, key string) string {
	if key == "" {
		return "job " + id
	}
	return fmt.Sprintf("job %s (key `%s`)", id, key)
}

// operatorCommand returns a command line for a message, in the client's namespace. The flags are as
// a shell reads them.
func (c *Client) operatorCommand(verbs string, names []string, flags ...string) string {
	if c.namespace != "" {
		flags = append(flags, shellFlag("--namespace", c.namespace))
	}

	var operands []string
	for _, name := range names {
		operands = append(operands, shellWord(name))
	}

	words := slices.Concat(operands, flags)
	if slices.ContainsFunc(names, looksLikeFlag) {
		words = slices.Concat(flags, []string{"--"}, operands)
	}
	return "tenure " + verbs + " " + strings.Join(words, " ")
}

func looksLikeFlag(word string) bool { return strings.HasPrefix(word, "-") }

func shellFlag(name, value string) string {
	if looksLikeFlag(value) {
		return name + "=" + shellWord(value)
	}
	return name + " " + shellWord(value)
}

var plainShellWord = regexp.MustCompile(`^[\w@%+=:,./-]+$`)

func shellWord(text string) string {
	if plainShellWord.MatchString(text) {
		return text
	}
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}

// invalid returns the error for a call that is rejected before it is sent.
func invalid(format string, args ...any) error {
	return fmt.Errorf("tenure: %s (%w)", fmt.Sprintf(format, args...), ErrInvalid)
}

// isRetryable reports whether the same call may succeed later.
func isRetryable(err error) bool {
	if refused, ok := errors.AsType[*RefusedError](err); ok {
		return refused.Retryable
	}
	return errors.Is(err, ErrUnknown) || errors.Is(err, ErrUnavailable)
}

func isAny(err error, codes ...Code) bool {
	return slices.ContainsFunc(codes, func(code Code) bool { return errors.Is(err, code) })
}

func millis(ms int64) time.Duration { return time.Duration(ms) * time.Millisecond }

// Record is a key with its value.
type Record struct {
	Key, Value string // any bytes, not only UTF-8
	Version    uint64 // 1 when the key is created, incremented by each change
	Revision   uint64 // revision of the key's last change; it never repeats
	Session    uint64 // the session whose end deletes the key, or 0
}

// UnmarshalJSON decodes a record in the format of the server.
func (r *Record) UnmarshalJSON(text []byte) error {
	var wire struct {
		Key        string `json:"key"`
		KeyBytes   []byte `json:"key_bytes"`
		Value      string `json:"value"`
		ValueBytes []byte `json:"value_bytes"`
		Version    uint64 `json:"version,string"`
		Revision   uint64 `json:"mod_revision,string"`
		Session    uint64 `json:"session,string"`
	}
	if err := json.Unmarshal(text, &wire); err != nil {
		return err
	}
	key, value := either(wire.Key, wire.KeyBytes), either(wire.Value, wire.ValueBytes)
	*r = Record{key, value, wire.Version, wire.Revision, wire.Session}
	return nil
}

func isPermanent(err error) bool {
	for _, code := range []Code{ErrInvalid, ErrDenied, ErrUnauthenticated, ErrNotFound, ErrTooLarge} {
		if errors.Is(err, code) {
			return true
		}
	}
	return false
}
