package tenure

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// These rules decide which requests are the same, and to whom their keys belong. They are the same
// in all clients and in the gate. docs/guides/middleware.md explains them, and
// tests/clients/conformance/idempotency.json has examples, with which all of them are tested.

const (
	// If the rules change, the name must change, too: fingerprints of different rules cannot be
	// compared.
	fingerprintRules = "sha256-http-1"
	scopeMax         = 1024
	guestKeyMin      = 16
)

// Fields with CSRF tokens. They change when a page is reloaded, so fingerprints leave them out.
// This list is frozen: another name would change fingerprints, and with them effect keys.
var forgeryTokens = []string{"csrfmiddlewaretoken", "authenticity_token", "_token",
	"__RequestVerificationToken", "_csrf", "csrf_token"}

// Names that services use for all callers without credentials.
var guests = []string{"guest", "anonymous", "anonymoususer", "nobody", "visitor"}

// Strings that buggy programs send when a value is missing.
var (
	missingValues = []string{"undefined", "null", "nan"}
	emptyWords    = []string{"none", "nil", "true", "false", "string", "object", "promise", "uuid", "guid"}
	separators    = regexp.MustCompile(`[^a-z0-9\x{80}-\x{10ffff}]+`)
	placeholders  = regexp.MustCompile(
		`(?i)\[object |^\$\w+$|\$\{.*\}|\$\(.*\)|\{\{.*\}\}|^\{.+\}$|^<.+>$|^%.+%$`)
	quoted = regexp.MustCompile(`^"((?:[^"\\]|\\["\\])*)"\s*(?:;.*)?$`)
)

// isPlaceholder reports whether a key or a caller stands for a missing value, such as `undefined`
// or `$KEY`.
func isPlaceholder(text string) bool {
	words := slices.DeleteFunc(separators.Split(strings.ToLower(text), -1), func(word string) bool { return word == "" })
	isMissing := func(word string) bool { return slices.Contains(missingValues, word) }
	hasMeaning := func(word string) bool { return !slices.Contains(emptyWords, word) }
	letters := strings.Join(words, "")
	return slices.ContainsFunc(words, isMissing) || !slices.ContainsFunc(words, hasMeaning) ||
		placeholders.MatchString(text) ||
		len(letters) >= guestKeyMin && strings.Trim(letters, letters[:1]) == ""
}

// keyIn reads the key of a header, with or without quotes.
func keyIn(header string) (string, error) {
	key := strings.TrimSpace(header)
	if strings.HasPrefix(key, `"`) {
		parts := quoted.FindStringSubmatch(key)
		if parts == nil {
			return "", errors.New("the key has wrong quotes")
		}
		key = strings.NewReplacer(`\"`, `"`, `\\`, `\`).Replace(parts[1])
	}
	isPlain := strings.IndexFunc(key, func(c rune) bool { return c < ' ' || c > '~' }) < 0
	if key == "" || len(key) > 255 || !isPlain {
		return "", errors.New("a key must have 1 to 255 printable ASCII characters")
	}
	if isPlaceholder(key) {
		return "", errors.New("the key looks like a missing value, so other clients may send the same: " +
			"use a random one, such as a UUID")
	}
	return key, nil
}

// fieldIn returns the text or number at a JSON pointer, such as /data/id.
func fieldIn(body []byte, pointer string) (text string, ok bool) {
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.UseNumber() // rounding would give two events with 64-bit ids the same key
	var value any
	if decoder.Decode(&value) != nil {
		return "", false
	}
	for _, name := range strings.Split(pointer, "/")[1:] {
		list, _ := value.([]any)
		object, _ := value.(map[string]any)
		value = object[strings.NewReplacer("~1", "/", "~0", "~").Replace(name)]
		if at, err := strconv.Atoi(name); err == nil && at >= 0 && at < len(list) {
			value = list[at]
		}
	}
	if number, ok := value.(json.Number); ok {
		return number.String(), true
	}
	text, ok = value.(string)
	return text, ok
}

// checkGuestKey checks the key of a caller without credentials. These callers share one scope, so
// their keys must be long.
func checkGuestKey(key string) error {
	if len(key) < guestKeyMin {
		return errors.New("without a login, a key needs at least 16 random characters: use a UUID")
	}
	return nil
}

func isGuest(caller string) bool { return slices.Contains(guests, strings.ToLower(caller)) }

// isReplaceable reports whether a different request may reuse the key after this status.
func isReplaceable(status int) bool { return status >= 400 && status < 500 }

// Statuses that mean that nothing was done, so a retry may succeed.
var released = []int{401, 403, 407, 412, 419, 421, 423, 425, 428, 429}

// saysNothingDone reports whether the response to a request for this URL frees its key. A 307, a
// 308 or a 409 may also follow an effect, so these need more than their status.
func saysNothingDone(requested *url.URL, status int, header http.Header) bool {
	switch status {
	case http.StatusTemporaryRedirect, http.StatusPermanentRedirect:
		return changesOnlyOrigin(requested, header.Get("Location"))
	case http.StatusConflict:
		return header.Get("Retry-After") != ""
	}
	return slices.Contains(released, status)
}

// publicURL returns the URL that the client has asked for, even if a proxy has forwarded the request.
func publicURL(r *http.Request) *url.URL {
	firstOf := func(name string) string {
		first, _, _ := strings.Cut(r.Header.Get(name), ",")
		return strings.TrimSpace(first)
	}
	scheme := "http"
	if r.TLS != nil {
		scheme = "https"
	}

	path, query := target(r)
	return &url.URL{
		Scheme:   strings.ToLower(cmp.Or(firstOf("X-Forwarded-Proto"), scheme)),
		Host:     cmp.Or(firstOf("X-Forwarded-Host"), r.Host),
		Path:     path,
		RawQuery: query,
	}
}

var defaultPort = regexp.MustCompile(`:(80|443)$`)

// changesOnlyOrigin reports whether a redirect changes only the scheme or the host of a URL, as one
// to HTTPS does.
func changesOnlyOrigin(from *url.URL, location string) bool {
	to, err := url.Parse(location)
	if err != nil || to.Host == "" {
		return false
	}

	hostOf := func(u *url.URL) string { return defaultPort.ReplaceAllString(strings.ToLower(u.Host), "") }
	isSameOrigin := cmp.Or(to.Scheme, from.Scheme) == from.Scheme && hostOf(to) == hostOf(from)
	return !isSameOrigin && cmp.Or(to.Path, "/") == cmp.Or(from.Path, "/") && to.RawQuery == from.RawQuery
}

// eventAddress returns what stands for the path in a webhook's scope. A provider sends an event to
// each registered URL, and these may differ only in the query. That often holds a secret, so only its
// digest is stored.
func eventAddress(path, query string) string {
	if query == "" {
		return path
	}
	return fmt.Sprintf("%s?sha256:%x", path, sha256.Sum256([]byte(query)))
}

// scopeOf returns the scope of a key. The path must be decoded.
func scopeOf(service, caller, method, path string) string {
	scope := word(service) + " " + word(caller) + " " + word(method) + " " + word(path)
	if len(scope) <= scopeMax {
		return scope
	}
	sum := sha256.Sum256([]byte(scope))
	return "sha256:" + hex.EncodeToString(sum[:])
}

// word percent-encodes part as printable text without spaces. Different inputs give different
// outputs.
func word(part string) string {
	var text strings.Builder
	for _, c := range []byte(part) {
		if c > ' ' && c <= '~' && c != '%' {
			text.WriteByte(c)
		} else {
			fmt.Fprintf(&text, "%%%02X", c)
		}
	}
	return text.String()
}

// target returns the decoded path and the query of a request. http.StripPrefix changes r.URL, and
// leaves r.RequestURI as it was.
func target(r *http.Request) (path, query string) {
	if whole, err := url.ParseRequestURI(r.RequestURI); err == nil {
		return whole.Path, whole.RawQuery
	}
	return r.URL.Path, r.URL.RawQuery
}

// fingerprint is the SHA-256 of the parts of a request that must be equal in a retry.
func fingerprint(r *http.Request, body []byte) []byte {
	media := r.Header.Get("Content-Type")
	kind, _, _ := strings.Cut(media, ";")
	kind = strings.ToLower(strings.TrimSpace(kind))
	path, query := target(r)
	content := contentOf(kind, media, body)
	sum := sha256.Sum256(joined([]byte(r.Method), []byte(word(path)), []byte(query), []byte(kind), content))
	return sum[:]
}

func contentOf(kind, media string, body []byte) []byte {
	if strings.HasPrefix(kind, "multipart/") {
		if fields, ok := partsOf(media, body); ok {
			return form(fields)
		}
	} else {
		start := bytes.TrimSpace(body)
		// Many clients send JSON with another Content-Type.
		if strings.Contains(kind, "json") || len(start) > 0 && (start[0] == '{' || start[0] == '[') {
			if text, ok := canonical(body, depthMax); ok {
				return text
			}
		}
		if kind == "application/x-www-form-urlencoded" {
			return form(fieldsOf(body))
		}
	}
	if len(body) >= 8 && bytes.HasPrefix(body, []byte{0x1f, 0x8b, 8}) {
		// Some compressors write the time into the header of a gzip body.
		return slices.Concat(body[:4], make([]byte, 4), body[8:])
	}
	return body
}

// joined concatenates the parts, each prefixed with its length.
func joined(parts ...[]byte) []byte {
	var all []byte
	for _, part := range parts {
		all = append(binary.BigEndian.AppendUint64(all, uint64(len(part))), part...)
	}
	return all
}

type field struct {
	name, file string
	value      []byte
}

// form returns the fields ordered by name. Fields with the same name keep their order.
func form(fields []field) []byte {
	slices.SortStableFunc(fields, func(a, b field) int { return cmp.Compare(a.name, b.name) })
	var all []byte
	for _, one := range fields {
		if !slices.Contains(forgeryTokens, one.name) {
			digest := sha256.Sum256(one.value)
			all = append(all, joined([]byte(one.name), []byte(one.file), digest[:])...)
		}
	}
	return all
}

// fieldsOf reads a form without files.
func fieldsOf(body []byte) (fields []field) {
	for _, one := range strings.Split(string(body), "&") {
		if one != "" {
			name, value, _ := strings.Cut(one, "=")
			fields = append(fields, field{name: formDecoded(name), value: []byte(formDecoded(value))})
		}
	}
	return fields
}

var escapes = regexp.MustCompile(`%[0-9A-Fa-f]{2}`)

func formDecoded(text string) string {
	return escapes.ReplaceAllStringFunc(strings.ReplaceAll(text, "+", " "), func(escape string) string {
		decoded, _ := hex.DecodeString(escape[1:])
		return string(decoded)
	})
}

var boundaryOf = regexp.MustCompile(`(?i);\s*boundary\s*=\s*"?([^";]+)`)

// partsOf reads a multipart body, such as a form with files.
func partsOf(media string, body []byte) ([]field, bool) {
	found := boundaryOf.FindStringSubmatch(media)
	if found == nil {
		return nil, false
	}
	parts := strings.Split("\r\n"+string(body), "\r\n--"+strings.TrimSpace(found[1]))
	if parts[0] != "" {
		return nil, false
	}
	var fields []field
	for _, part := range parts[1:] {
		if strings.HasPrefix(part, "--") {
			return fields, true
		}
		part, isPart := strings.CutPrefix(part, "\r\n")
		head, value, hasHead := strings.Cut(part, "\r\n\r\n")
		if !isPart || !hasHead {
			return nil, false
		}
		name, ok := parameter(head, "name")
		if !ok {
			name = head
		}
		file, _ := parameter(head, "filename")
		fields = append(fields, field{name, file, []byte(value)})
	}
	return nil, false
}

func parameter(head, name string) (string, bool) {
	_, rest, _ := strings.Cut(head, "; "+name+`="`)
	value, _, ok := strings.Cut(rest, `"`)
	return value, ok
}
