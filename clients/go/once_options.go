package tenure

import (
	"crypto/sha256"
	"errors"
	"reflect"
)

// OnUnknown decides what the next caller gets if the work may or may not have been done, because it
// returned an error or its process died.
type OnUnknown string

const (
	// Ask refuses the next caller with ErrNeedsReconcile until a person or Settle has decided. It
	// is the default.
	Ask OnUnknown = "ASK"
	// Retry repeats the work, so it may happen twice.
	Retry OnUnknown = "RETRY"
	// Skip counts the work as done if its process died or lost contact, so it may never have
	// happened. After an error of the work, it is like Ask. Only Once and Step accept it.
	Skip OnUnknown = "SKIP"
)

func (d OnUnknown) apply(o *options) error {
	if d != Ask && d != Retry && d != Skip {
		return invalid("unknown OnUnknown %q: use Ask, Retry or Skip", string(d))
	}
	o.onUnknown, o.hasOnUnknown = d, true
	return nil
}

func (OnUnknown) forOnce() {}
func (OnUnknown) forStep() {}

// Fingerprint describes the content of the work, such as the amount of a charge. A call with the
// same key and another fingerprint gets ErrMismatch. A string and a []byte count unchanged, and
// other values as compact JSON with sorted keys, as in the clients for other languages. A value
// that JSON cannot hold is refused with ErrInvalid.
func Fingerprint(content any) OnceOption { return fingerprintOption{content} }

type fingerprintOption struct{ content any }

func (fingerprintOption) forOnce() {}

func (f fingerprintOption) apply(o *options) error {
	content, err := fingerprintBytes(reflect.ValueOf(f.content))
	if err != nil {
		return invalid("cannot use a %T as a fingerprint: %v", f.content, err)
	}
	digest := sha256.Sum256(content)
	o.fields["fingerprint"] = Fields{"algorithm": "sha256-1", "digest": digest[:]}
	return nil
}

func fingerprintBytes(value reflect.Value) ([]byte, error) {
	switch {
	case !value.IsValid() || hasOnlyUnexportedFields(value):
		return nil, errors.New("it has no exported content")
	case value.Kind() == reflect.String:
		return []byte(value.String()), nil
	case value.Kind() == reflect.Slice && value.Type().Elem().Kind() == reflect.Uint8:
		return value.Bytes(), nil
	}
	return sortedJSON(value.Interface())
}
