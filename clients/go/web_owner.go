package tenure

// Whose key a request has.
//
// Two customers can choose the same key unless it is random. So any other key has an owner, the
// host of its request. Guests cannot be told apart, so each of their requests is another owner.
// Headers such as SOAPAction select an operation, which must match for every key.
//
// Neither is part of the fingerprint, because that would change effect keys. They are marks at the
// end of the record's note. The server compares them before an unknown outcome is repeated or
// settled, and the middleware compares them before a replay. Clients of version 0.2.0 know no
// marks, so a stored response also names its owner in a header.

import (
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net/http"
	"net/netip"
	"regexp"
	"slices"
	"strings"
)

// noteMax is the size in bytes of the longest note that the server accepts.
const noteMax = 256

// The names of the marks, as the server reports them in the fact `differs`.
const (
	ownerMark     = "owner"
	operationMark = "operation"
)

// Headers that can select a different operation for an otherwise identical request.
var operationHeaders = []string{
	"x-http-method-override", "x-http-method", "x-method-override", "soapaction", "x-amz-target",
}

var (
	// randomUUID matches a UUID of version 4 or 7, alone or after the prefix of an SDK.
	randomUUID = regexp.MustCompile(`^([A-Za-z0-9._-]+-retry-)?` +
		`(?i:[0-9a-f]{8}-[0-9a-f]{4}-[47][0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12})$`)
	markWord = regexp.MustCompile(`^(owner|operation):([0-9a-fA-F]{16}|none)$`)
)

// RandomKeys declares that a key is random if all of it matches this pattern. A UUID of version 4
// or 7 is always random. Only a random key is replayed to a guest, or under another host name, so
// the pattern must not match a hash, or any other key that two customers could both choose.
//
//	tenure.RandomKeys(regexp.MustCompile(`[A-Za-z0-9_-]{21}`)) // nanoids
func RandomKeys(pattern *regexp.Regexp) IdempotentOption { return randomKeys{pattern} }

type randomKeys struct{ pattern *regexp.Regexp }

func (k randomKeys) applyToWeb(o *webOptions) error {
	if k.pattern == nil {
		return invalid("RandomKeys got nil: pass a pattern, or leave the option out")
	}

	whole, err := regexp.Compile(`\A(?:` + k.pattern.String() + `)\z`)
	if err != nil {
		return invalid("RandomKeys cannot match `%s` against a whole key: %v", k.pattern, err)
	}
	o.randomKeys = whole
	return nil
}

// isRandom reports whether no two customers would choose this key.
func (o webOptions) isRandom(key string) bool {
	return randomUUID.MatchString(key) || (o.randomKeys != nil && o.randomKeys.MatchString(key))
}

// keyClaim is what a request must share with the earlier one that has used its key. It is empty
// for a webhook.
type keyClaim struct {
	owner   string   // empty if the key is random
	isGuest bool     // false if the key is random
	marks   []string // such as "operation:none"
}

func (o webOptions) claimOf(r *http.Request, caller, key string) keyClaim {
	if o.isWebhook {
		return keyClaim{}
	}
	operation := operationMark + ":" + operationOf(r)
	if o.isRandom(key) {
		return keyClaim{marks: []string{operation}}
	}

	claim := keyClaim{owner: ownerOf(r), isGuest: isGuest(caller)}
	owner := markValue(claim.owner)
	if claim.isGuest {
		owner = markValue(rand.Text())
	}
	claim.marks = []string{operation, ownerMark + ":" + owner}
	return claim
}

// noteWith returns the note of a record: as much of the text as fits, and then the marks.
func (c keyClaim) noteWith(text string) string {
	marks := ""
	for _, mark := range c.marks {
		marks += " " + mark
	}
	return truncate(text, noteMax-len(marks)) + marks
}

// differsFrom returns the name of the mark that forbids this replay, or "".
func (c keyClaim) differsFrom(replay *replay) string {
	storedOwner := replay.header(ownerHeader)
	if c.isGuest || (c.owner != "" && storedOwner != "" && storedOwner != c.owner) {
		return ownerMark
	}

	stored := marksIn(replay.Note)
	for _, mark := range slices.Backward(c.marks) {
		name, value, _ := strings.Cut(mark, ":")
		if other, isStored := stored[name]; isStored && other != value {
			return name
		}
	}
	return ""
}

// marksIn returns the values of the marks at the end of a note, by their names.
func marksIn(note string) map[string]string {
	marks := map[string]string{}
	for _, word := range slices.Backward(strings.Split(note, " ")) {
		parts := markWord.FindStringSubmatch(word)
		if parts == nil {
			break
		}
		marks[parts[1]] = parts[2]
	}
	return marks
}

func operationOf(r *http.Request) string {
	lines := ""
	for _, name := range operationHeaders {
		if values := r.Header.Values(name); len(values) > 0 {
			lines += fmt.Sprintf("%s:%s\n", name, strings.Join(values, ", "))
		}
	}

	if lines == "" {
		return "none"
	}
	return markValue(lines)
}

func markValue(text string) string {
	sum := sha256.Sum256([]byte(text))
	return hex.EncodeToString(sum[:8])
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
