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
	"net/netip"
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
	randomKeyMin     = 16
	randomScrapsMin  = 4
)

// Fields with CSRF tokens. They change when a page is reloaded.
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

var (
	uuidInKey = regexp.MustCompile(`(?i)[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}`)
	// In uuidOrULID, the UUID has no dashes.
	uuidOrULID = regexp.MustCompile(`^([0-9a-fA-F]{32}|[0-7][0-9a-hjkmnp-tv-zA-HJKMNP-TV-Z]{25})$`)
	longHex    = regexp.MustCompile(`^[0-9a-f]{16,}$`)
	longWord   = regexp.MustCompile(`^[a-z]{24,}$`)
	consonants = regexp.MustCompile(`[^aeiouy]{6}`)
	keyRuns    = regexp.MustCompile(`[A-Za-z0-9]{8,}`)
	keyNumber  = regexp.MustCompile(`[0-9]{4}`)
	keyPieces  = regexp.MustCompile(`[A-Z]?[a-z]+|[A-Z]+|[0-9]+`)
)

// isRandom reports whether a key is random, so that no two customers choose it. It can miss a
// random key, so it must never refuse a first request.
func isRandom(key string) bool {
	if uuidInKey.MatchString(key) {
		return true
	}

	scraps := 0
	for _, run := range keyRuns.FindAllString(key, -1) {
		if uuidOrULID.MatchString(run) || (longHex.MatchString(run) && strings.ContainsAny(run, "abcdef")) {
			return true
		}
		if longWord.MatchString(run) && consonants.MatchString(run) {
			return true
		}

		// In a short run, four digits are a year or a counter, which people surround with letters.
		if len(run) < 24 && keyNumber.MatchString(run) {
			continue
		}

		// People write words and numbers. Random text falls into short or unpronounceable scraps.
		for _, piece := range keyPieces.FindAllString(run, -1) {
			if len(piece) <= 2 || !strings.ContainsAny(strings.ToLower(piece), "0123456789aeiouy") {
				scraps++
			}
		}
	}
	return len(key) >= randomKeyMin && scraps >= randomScrapsMin
}

// ownerOf names the host that a request was sent to. Two tenants can each have a user 7 with the
// key "1".
func ownerOf(r *http.Request) string {
	forwarded := strings.Join(r.Header.Values("X-Forwarded-Host"), ",")
	if forwarded == "" {
		return "host=" + hostName(r.Host)
	}

	var hosts []string
	for host := range strings.SplitSeq(forwarded, ",") {
		hosts = append(hosts, hostName(host))
	}
	return "forwarded=" + strings.Join(hosts, ",")
}

// hostName returns the name in a Host header. It is "" for localhost and IP addresses, because
// these differ between the processes of a service.
func hostName(host string) string {
	host = strings.TrimSpace(host)
	if at := strings.LastIndexByte(host, ':'); at >= 0 && strings.Trim(host[at+1:], "0123456789") == "" {
		host = host[:at]
	}
	host = strings.ToLower(strings.TrimRight(host, "."))
	if _, err := netip.ParseAddr(strings.Trim(host, "[]")); err == nil || host == "localhost" {
		return ""
	}
	return host
}

// isLogin reports whether requests to this path are logins.
func isLogin(path string) bool { return loginPath.MatchString(path) }

// loginPath accepts "authenticate" only after general segments, because a payment is authenticated
// too.
var loginPath = regexp.MustCompile(`(?i)(/(log[-_]?in|logon|wp-login|sign[-_]?in)|` +
	`^(/+(api|auth|users?|accounts?|sessions?|v\d+))*/+authenticate|` +
	`(oauth2?|openid-connect)/token)(\.[^/]*)?/*$`)

// isReplaceable reports whether a different request may reuse the key after this response: a 4xx,
// or a redirect to a login page.
func isReplaceable(status int, header http.Header) bool {
	if status >= 300 && status < 400 {
		return leadsToLogin(header)
	}
	return status >= 400 && status < 500
}

// Statuses that mean that nothing was done, so a retry may succeed.
var released = []int{401, 403, 407, 412, 419, 421, 423, 425, 428, 429}

// inFlightType marks Tenure's refusal of work that never began, which a service may pass on.
const inFlightType = "urn:tenure:idempotency:in-flight"

// saysNothingDone reports whether the response to a request for this URL frees its key. A 307, a
// 308 or a 409 may also follow an effect, so these need more than their status.
func saysNothingDone(requested *url.URL, status int, header http.Header, body []byte) bool {
	switch status {
	case http.StatusTemporaryRedirect, http.StatusPermanentRedirect:
		return leadsToLogin(header) || changesOnlyOrigin(requested, header.Get("Location"))
	case http.StatusConflict:
		return header.Get("Retry-After") != "" || bytes.Contains(body, []byte(inFlightType))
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

func leadsToLogin(header http.Header) bool {
	page, _, _ := strings.Cut(header.Get("Location"), "?")
	return loginPage.MatchString(page)
}

// loginPage matches whole words in the URLs of login pages. "auth" is left out, because banks use
// it in URLs that continue a card payment.
var loginPage = regexp.MustCompile(
	`(?i)(^|[^\w-])(log[-_]?in|wp-login|sign[-_]?in|oauth2?|openid-connect)($|[^\w-])`)

var forgeryHeader = regexp.MustCompile(`(?i)csrf|xsrf|requestverificationtoken`)

// hasForgeryToken reports whether a request comes from a page with a CSRF token.
func hasForgeryToken(r *http.Request, body []byte) bool {
	for name := range r.Header {
		if forgeryHeader.MatchString(name) {
			return true
		}
	}
	media := r.Header.Get("Content-Type")
	fields, _ := partsOf(media, body)
	if strings.HasPrefix(strings.ToLower(media), "application/x-www-form-urlencoded") {
		fields = fieldsOf(body)
	}
	return slices.ContainsFunc(fields, func(one field) bool { return slices.Contains(forgeryTokens, one.name) })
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
