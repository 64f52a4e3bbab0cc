package tenure

// Decoding a version of a setting, so that a slip never becomes a zero.
//
// encoding/json does the decoding, into a deep copy of the initial value, so a missing field keeps
// that value. But encoding/json would also merge maps, reuse the elements of slices, and ignore
// nulls and unknown fields. So a first pass walks the document beside the copy. It clears what the
// document replaces, and finds what the decoder would ignore.
//
// The decoder also starts each element of a map from zero. So an element whose key is in the
// initial map is decoded once more at the end, into its initial value.

import (
	"cmp"
	"encoding"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"unicode/utf8"
)

// typoEditsMax is the largest edit distance at which an unknown field counts as misspelt.
const typoEditsMax = 2

// decodeSettings returns the value of a version, and the paths of its unknown fields.
func decodeSettings[T any](content string, initial T) (value T, unknownFields []string, err error) {
	if !utf8.ValidString(content) {
		return value, nil, errors.New("it is not valid UTF-8")
	}
	content = strings.TrimPrefix(content, byteOrderMark)
	if text, isText := any(&value).(*string); isText {
		*text = content
		return value, nil, nil
	}

	var document json.RawMessage
	if err := json.NewDecoder(strings.NewReader(content)).Decode(&document); err != nil {
		return value, nil, fmt.Errorf("it is not valid JSON: %v", err)
	}
	if string(document) == "null" {
		return value, nil, errors.New("it is null")
	}

	if value, err = deepCopy(initial); err != nil {
		return value, nil, err
	}
	var pass firstPass
	if err := pass.visit(reflect.ValueOf(&value).Elem(), document, ""); err != nil {
		return value, nil, err
	}
	if err := json.Unmarshal([]byte(content), &value); err != nil { // this also refuses trailing data
		return value, nil, err
	}

	for _, step := range pass.finalSteps {
		if err := step(); err != nil {
			return value, nil, err
		}
	}
	return value, pass.unknownFields, nil
}

// firstPass prepares a value for json.Unmarshal. It leaves wrong types for that to report.
type firstPass struct {
	unknownFields []string
	finalSteps    []func() error // to run after json.Unmarshal, in this order
}

// visit prepares target for the part of the document at path.
func (p *firstPass) visit(target reflect.Value, part json.RawMessage, path string) error {
	if string(part) == "null" {
		if !canBeNil(target.Kind()) {
			return fmt.Errorf("`%s` cannot be null", path)
		}
		target.SetZero()
		return nil
	}
	if decodesItself(target.Type()) {
		return isolate(target)
	}

	switch target.Kind() {
	case reflect.Pointer:
		if target.IsNil() {
			target.Set(reflect.New(target.Type().Elem()))
		}
		return p.visit(target.Elem(), part, path)
	case reflect.Interface:
		if held := target.Elem(); held.Kind() == reflect.Pointer && !held.IsNil() {
			return p.visit(held.Elem(), part, path) // the decoder follows such a pointer
		}
	case reflect.Struct:
		return p.visitStruct(target, part, path)
	case reflect.Map:
		return p.visitMap(target, part, path)
	case reflect.Slice, reflect.Array:
		return p.visitList(target, part, path)
	}
	return nil
}

func (p *firstPass) visitStruct(target reflect.Value, part json.RawMessage, path string) error {
	var object map[string]json.RawMessage
	if json.Unmarshal(part, &object) != nil {
		return nil
	}

	fields := jsonFieldsOf(target.Type())
	missing := slices.Clone(fields)
	var unknown []string

	for _, key := range slices.Sorted(maps.Keys(object)) {
		field, isKnown := fieldForKey(fields, key)
		if !isKnown {
			unknown = append(unknown, key)
			continue
		}
		missing = slices.DeleteFunc(missing, func(other jsonField) bool { return other.name == field.name })
		if err := p.visit(field.in(target), object[key], childPath(path, key)); err != nil {
			return err
		}
	}

	for _, key := range unknown {
		for _, field := range missing {
			if isTypoOf(key, field.name) {
				return fmt.Errorf("`%s` looks like a misspelt `%s`", childPath(path, key), field.name)
			}
		}
		p.unknownFields = append(p.unknownFields, childPath(path, key))
	}
	return nil
}

// visitMap clears a map, but keeps the initial elements of the keys that the document has.
func (p *firstPass) visitMap(target reflect.Value, part json.RawMessage, path string) error {
	initial := reflect.ValueOf(target.Interface())
	target.SetZero()

	// The keys may be numbers, or decode themselves.
	object := reflect.New(reflect.MapOf(target.Type().Key(), reflect.TypeFor[json.RawMessage]())).Elem()
	if json.Unmarshal(part, object.Addr().Interface()) != nil {
		return nil
	}
	keys := object.MapKeys()
	slices.SortFunc(keys, func(a, b reflect.Value) int { return cmp.Compare(fmt.Sprint(a), fmt.Sprint(b)) })

	for _, key := range keys {
		element := reflect.New(target.Type().Elem()).Elem()
		text := object.MapIndex(key).Bytes()
		hasInitial := initial.MapIndex(key).IsValid()
		if hasInitial {
			element.Set(initial.MapIndex(key))
			p.finalSteps = append(p.finalSteps, func() error { return json.Unmarshal(text, element.Addr().Interface()) })
		}

		// This adds the steps for the maps in the element, which must come before it is stored.
		if err := p.visit(element, text, childPath(path, fmt.Sprint(key))); err != nil {
			return err
		}
		if hasInitial {
			p.finalSteps = append(p.finalSteps, func() error {
				target.SetMapIndex(key, element)
				return nil
			})
		}
	}
	return nil
}

// visitList clears a slice or an array. It only checks the elements, which start from zero.
func (p *firstPass) visitList(target reflect.Value, part json.RawMessage, path string) error {
	target.SetZero()
	var elements []json.RawMessage
	if json.Unmarshal(part, &elements) != nil {
		return nil
	}

	// The decoder would pad an array with zeros, or drop the rest.
	if target.Kind() == reflect.Array && len(elements) != target.Len() {
		return fmt.Errorf("`%s` must have %d elements, not %d", or(path, "."), target.Len(), len(elements))
	}
	for i, text := range elements {
		element := reflect.New(target.Type().Elem()).Elem()
		if err := p.visit(element, text, fmt.Sprintf("%s[%d]", path, i)); err != nil {
			return err
		}
	}
	return nil
}

func childPath(path, key string) string {
	if path == "" {
		return key
	}
	return path + "." + key
}

// isTypoOf reports whether the Levenshtein distance of two names is small, ignoring case.
func isTypoOf(key, name string) bool {
	a, b := []rune(strings.ToLower(key)), []rune(strings.ToLower(name))

	var isWithin func(a, b []rune, edits int) bool
	isWithin = func(a, b []rune, edits int) bool {
		for len(a) > 0 && len(b) > 0 && a[0] == b[0] {
			a, b = a[1:], b[1:]
		}
		if len(a) == 0 || len(b) == 0 {
			return len(a)+len(b) <= edits
		}
		return edits > 0 &&
			(isWithin(a[1:], b[1:], edits-1) || isWithin(a[1:], b, edits-1) || isWithin(a, b[1:], edits-1))
	}
	return isWithin(a, b, typoEditsMax)
}

// jsonField is a field of a struct as encoding/json sees it. It may be in an embedded struct.
type jsonField struct {
	name     string
	index    []int
	isTagged bool
}

// jsonFieldsOf follows the rules of encoding/json: of several fields with one name, the least
// nested one wins, and then a tagged one. A tie hides them all.
func jsonFieldsOf(t reflect.Type) []jsonField {
	all := candidateFields(t, nil, nil)
	rank := func(field jsonField) int {
		if field.isTagged {
			return 2 * len(field.index)
		}
		return 2*len(field.index) + 1
	}

	return slices.DeleteFunc(slices.Clone(all), func(field jsonField) bool {
		return slices.ContainsFunc(all, func(rival jsonField) bool {
			return rival.name == field.name && !slices.Equal(rival.index, field.index) && rank(rival) <= rank(field)
		})
	})
}

// candidateFields lists the fields of t, which is embedded in the types outer at index.
func candidateFields(t reflect.Type, index []int, outer []reflect.Type) (fields []jsonField) {
	if slices.Contains(outer, t) {
		return nil
	}

	for i := range t.NumField() {
		field := t.Field(i)
		if !isDecoded(field) {
			continue
		}
		fieldIndex := append(slices.Clone(index), i)
		tagName, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		if embedded := embeddedStruct(field); embedded != nil && tagName == "" {
			fields = append(fields, candidateFields(embedded, fieldIndex, append(outer, t))...)
		} else {
			fields = append(fields, jsonField{cmp.Or(tagName, field.Name), fieldIndex, tagName != ""})
		}
	}
	return fields
}

// fieldForKey prefers an exact match to one that ignores case.
func fieldForKey(fields []jsonField, key string) (_ jsonField, isKnown bool) {
	at := slices.IndexFunc(fields, func(field jsonField) bool { return field.name == key })
	if at < 0 {
		at = slices.IndexFunc(fields, func(field jsonField) bool { return strings.EqualFold(field.name, key) })
	}
	if at < 0 {
		return jsonField{}, false
	}
	return fields[at], true
}

// in returns this field of a struct, and allocates the embedded structs that lead to it.
func (f jsonField) in(value reflect.Value) reflect.Value {
	for _, i := range f.index {
		if value.Kind() == reflect.Pointer && value.IsNil() {
			value.Set(reflect.New(value.Type().Elem()))
		}
		value = settableField(reflect.Indirect(value), i)
	}
	return value
}

// deepCopy returns a copy that the decoder can write to without changing the original. What the
// decoder cannot reach stays shared, such as a logger in an unexported field.
func deepCopy[T any](value T) (T, error) {
	err := unshare(reflect.ValueOf(&value).Elem(), 0)
	return value, err
}

// unshare replaces the pointers, maps and slices in a value with copies.
func unshare(value reflect.Value, depth int) error {
	if depth > depthMax {
		return errors.New("it contains itself, or is nested too deeply")
	}
	if canBeNil(value.Kind()) && value.IsNil() {
		return nil
	}
	var err error
	descend := func(inner reflect.Value) {
		if err == nil {
			err = unshare(inner, depth+1)
		}
	}
	copyOf := func(inner reflect.Value) reflect.Value {
		fresh := reflect.New(inner.Type()).Elem()
		fresh.Set(inner)
		descend(fresh)
		return fresh
	}

	switch value.Kind() {
	case reflect.Pointer:
		if !isOpaque(value.Type().Elem()) {
			value.Set(copyOf(value.Elem()).Addr())
		}
	case reflect.Interface:
		value.Set(copyOf(value.Elem()))
	case reflect.Struct:
		for i := range value.NumField() {
			// A type that decodes itself may reuse its private buffers, as big.Int does.
			field := value.Type().Field(i)
			isBuffer := field.Type.Kind() == reflect.Slice || field.Type.Kind() == reflect.Map
			if isDecoded(field) || isBuffer && decodesItself(value.Type()) {
				descend(settableField(value, i))
			}
		}
	case reflect.Map:
		fresh := reflect.MakeMap(value.Type())
		for key, element := range value.Seq2() {
			fresh.SetMapIndex(key, copyOf(element))
		}
		value.Set(fresh)
	case reflect.Slice:
		value.Set(reflect.AppendSlice(reflect.MakeSlice(value.Type(), 0, value.Len()), value))
		fallthrough
	case reflect.Array:
		for i := range value.Len() {
			descend(value.Index(i))
		}
	}
	return err
}

// isolate prepares a value that decodes itself, and so can write to what deepCopy has left shared.
// A struct keeps its exported and its scalar fields, because its method may rely on them as
// defaults.
func isolate(value reflect.Value) error {
	if value.Kind() != reflect.Struct {
		value.SetZero()
		return nil
	}

	var errs []error
	for i := range value.NumField() {
		field, inner := value.Type().Field(i), settableField(value, i)
		switch {
		case embeddedStruct(field) != nil && isDecoded(field): // the method may be this struct's
			if embedded := reflect.Indirect(inner); embedded.IsValid() && !isOpaque(embedded.Type()) {
				errs = append(errs, isolate(embedded))
			}
		case field.IsExported():
			errs = append(errs, unshare(inner, 0))
		case !isScalar(inner.Kind()):
			inner.SetZero()
		}
	}
	return errors.Join(errs...)
}

// settableField returns a field even if it is unexported. The decoder writes through an embedded
// pointer to an unexported struct, so that must be replaced too.
func settableField(value reflect.Value, i int) reflect.Value {
	field := value.Field(i)
	return reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem()
}

// isDecoded reports whether encoding/json can write to a field, or to the fields that it embeds.
func isDecoded(field reflect.StructField) bool {
	return (field.IsExported() || embeddedStruct(field) != nil) && field.Tag.Get("json") != "-"
}

// embeddedStruct returns the struct that a field embeds, directly or by a pointer, or nil.
func embeddedStruct(field reflect.StructField) reflect.Type {
	t := field.Type
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	if !field.Anonymous || t.Kind() != reflect.Struct {
		return nil
	}
	return t
}

// isOpaque reports whether t is a struct that encoding/json cannot write to, such as time.Location.
// Its address may be its identity, so it is not copied.
func isOpaque(t reflect.Type) bool {
	return t.Kind() == reflect.Struct && !decodesItself(t) && len(candidateFields(t, nil, nil)) == 0
}

func decodesItself(t reflect.Type) bool {
	pointer := reflect.PointerTo(t)
	return pointer.Implements(reflect.TypeFor[json.Unmarshaler]()) ||
		pointer.Implements(reflect.TypeFor[jsonv2.UnmarshalerFrom]()) ||
		pointer.Implements(reflect.TypeFor[encoding.TextUnmarshaler]())
}

func canBeNil(kind reflect.Kind) bool {
	return kind == reflect.Pointer || kind == reflect.Interface || kind == reflect.Map || kind == reflect.Slice
}

func isScalar(kind reflect.Kind) bool { return kind <= reflect.Complex128 || kind == reflect.String }
