package tenure

import (
	"fmt"
	"net"
	"reflect"
	"regexp"
	"slices"
	"strings"
)

// evidence is what an error of the user's work shows about its effect. Among several causes, the
// largest value decides.
type evidence int

const (
	noEvidence evidence = iota
	notSent
	mayHaveHappened
)

// causesMax limits the search through the causes of an error.
const causesMax = 1000

// Messages are matched because gRPC, parts of net/http and fmt.Errorf with %v keep only the text of
// a cause.
var (
	notSentMessage = regexp.MustCompile(`\bdial (tcp|udp|unix)|TLS handshake timeout|` +
		`name resolver error|produced zero addresses`)
	unknownMessage = regexp.MustCompile(`context (deadline exceeded|canceled)|i/o timeout|request canceled|` +
		`(^|: )(unexpected )?EOF$|connection reset|broken pipe|connection (was )?abort|closed network connection|` +
		`transport connection broken|server closed idle connection|stream error: stream ID|` +
		`http2: (client connection (lost|force closed)|server sent GOAWAY)|` +
		`rpc error: code = (Canceled|DeadlineExceeded|Unavailable)|RST_STREAM|` +
		`(^|: )(signal: (killed|terminated|interrupt)|invalid connection)$`) // os/exec, MySQL
	// These count even next to a failed dial: Tenure's own errors, and Stripe's response to a retry
	// while the first try is still running.
	decisiveMessage = regexp.MustCompile(`(^|: )lost($|: )|the outcome is unknown|\((FENCED|SESSION_EXPIRED)\)|` +
		`idempotency_key_in_use|"status":409\b.*"idempotency_error"`)
)

// evidenceOf searches an error and its causes for a timeout, a cancellation, a broken connection,
// ErrLost or ErrUnknown. errors.Is cannot do this: it would also find the timeout of a dial, and the
// causes that ErrRetryable hides.
func evidenceOf(err error) evidence {
	left := causesMax
	var search func(error) evidence
	search = func(err error) evidence {
		if value := reflect.ValueOf(err); err == nil || value.Kind() == reflect.Pointer && value.IsNil() {
			return noEvidence
		}
		if left--; left < 0 {
			return mayHaveHappened
		}
		causes := causesOf(err)
		switch {
		case isLoss(err), err == ErrUnknown, slices.Contains(causes, ErrUnknown):
			return mayHaveHappened
		case isNotSent(err), slices.Contains(causes, ErrRetryable):
			return notSent
		}
		// Causes come first, because a wrapper repeats their message and their Timeout.
		found, ownText := noEvidence, fmt.Sprint(err)
		for _, cause := range causes {
			switch search(cause) {
			case mayHaveHappened:
				return mayHaveHappened
			case notSent:
				found, ownText = notSent, strings.Replace(ownText, fmt.Sprint(cause), "", 1)
			}
		}
		if found = max(found, evidenceIn(ownText)); found == noEvidence && isInterrupted(err) {
			return mayHaveHappened
		}
		return found
	}
	return search(err)
}

// evidenceIn judges each part of a message separately, because it may list several errors.
func evidenceIn(message string) evidence {
	found := noEvidence
	for _, part := range strings.FieldsFunc(message, func(r rune) bool { return r == ';' || r == '\n' }) {
		switch {
		case decisiveMessage.MatchString(part):
			return mayHaveHappened
		case notSentMessage.MatchString(part):
			found = notSent
		case unknownMessage.MatchString(part):
			return mayHaveHappened
		}
	}
	return found
}

// isLoss reports whether a lock or session is lost, whether the client or the server noticed first.
func isLoss(err error) bool {
	if refused, ok := err.(*RefusedError); ok {
		err = refused.Code
	}
	return err == ErrLost || err == ErrFenced || err == ErrSessionExpired
}

func causesOf(err error) []error {
	switch err := err.(type) {
	case interface{ Unwrap() []error }:
		return err.Unwrap()
	case interface{ WrappedErrors() []error }: // hashicorp/go-multierror
		return err.WrappedErrors()
	case interface{ Unwrap() error }:
		return []error{err.Unwrap()}
	case interface{ OrigErr() error }: // the AWS SDK, version 1
		return []error{err.OrigErr()}
	}
	return nil
}

func isNotSent(err error) bool {
	switch err := err.(type) {
	case *RefusedError, *FailedError, *net.DNSError:
		return true
	case *failure:
		return err.kind == ErrUnavailable
	case *net.OpError:
		return err.Op == "dial" || err.Op == "proxyconnect"
	}
	return false
}

func isInterrupted(err error) bool {
	if op, ok := err.(*net.OpError); ok && (op.Op == "read" || op.Op == "write") {
		return true
	}
	timeout, ok := err.(interface{ Timeout() bool })
	return ok && timeout.Timeout()
}
