package tenure

// What counts as an outage. All clients agree on that: see tests/clients/conformance/outages.json.

import (
	"context"
	"errors"
	"slices"
)

// isOutage reports whether the error of a call, or any error that it wraps, shows that the cluster
// does not serve at the moment. Errors of other libraries never do, not even timeouts.
func isOutage(err error) bool {
	switch err := err.(type) {
	case *failure:
		wasCancelled := errors.Is(err.ended, context.Canceled) || errors.Is(err.cause, context.Canceled)
		return err.cause != nil && !wasCancelled && isTransient(err.cause)
	case *RefusedError:
		return isOutage(err.Code)
	case Code:
		return isAny(err, ErrNoQuorum, ErrRateLimited, ErrStoreUnavailable, errServerTimeout)
	case interface{ Unwrap() error }:
		return isOutage(err.Unwrap())
	case interface{ Unwrap() []error }:
		return slices.ContainsFunc(err.Unwrap(), isOutage)
	}
	return err == ErrUnavailable || err == ErrUnknown
}

// asCallError turns the error of a single try into that of a call, which isOutage can judge.
func asCallError(call string, err error) error {
	if err == nil || finalRefusal(err) != nil {
		return err
	}
	return &failure{call: call, kind: ErrUnavailable, cause: err}
}

// errUnusableEndpoint is the obstacle of a refused certificate, another cluster, or a response that
// is not from Tenure.
const errUnusableEndpoint Code = "UNUSABLE_ENDPOINT"

// obstacleOf returns the kind of reason that holds up a background loop, or "" for nil. A loop logs
// only when that changes.
func obstacleOf(err error) Code {
	switch refused := finalRefusal(err); {
	case err == nil:
		return ""
	case isOutage(err):
		return ErrNoQuorum // all outages are one reason
	case refused != nil:
		return refused.Code
	}
	return errUnusableEndpoint
}
