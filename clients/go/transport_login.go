package tenure

import (
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"
	"unicode/utf8"
)

// passwordRefreshPause is the least time between two refreshes of the password.
const passwordRefreshPause = 2 * time.Second

// byteOrderMark begins the text files of many editors on Windows.
const byteOrderMark = "\uFEFF"

var errPasswordChanged = errors.New("the password has changed")

// login holds the credentials that every request carries. All connections of a client share it, so
// they send a new password at once.
type login struct {
	user string
	file string // empty unless the password comes from a file

	mu          sync.Mutex
	value       string
	nextRefresh time.Duration // a bootTime
}

// header returns the value of the header Authorization, or "" if there is no login.
func (l *login) header() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.value
}

func (l *login) setPassword(password string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.value = "Basic " + base64.StdEncoding.EncodeToString([]byte(l.user+":"+password))
}

func (l *login) readFile() error {
	text, err := os.ReadFile(l.file)
	if err != nil {
		return fmt.Errorf("tenure: TENURE_PASSWORD_FILE: %w", err)
	}
	if !utf8.Valid(text) {
		return invalid("TENURE_PASSWORD_FILE: %s is not UTF-8 text", l.file)
	}

	password := strings.TrimRight(strings.TrimPrefix(string(text), byteOrderMark), "\r\n")
	if password == "" {
		return noPassword(l.user)
	}
	l.setPassword(password)
	return nil
}

// reload reads the password file again, and reports whether the login now differs from the refused
// one.
func (l *login) reload(refused string) bool {
	if l.file != "" {
		l.readFile() // on an error, the old password stays: the file may be being replaced
	}
	return l.header() != refused
}

// refresh reads the password file again, unless it has just done so. It is for failures other than
// a refusal: a server that is busy with wrong passwords may not refuse this one in time.
func (l *login) refresh() {
	l.mu.Lock()
	isDue := l.file != "" && bootTime() >= l.nextRefresh
	if isDue {
		l.nextRefresh = bootTime() + passwordRefreshPause
	}
	l.mu.Unlock()

	if isDue {
		l.readFile() // on an error, the old password stays
	}
}

func noPassword(user string) error {
	return invalid("user %s has no password: set Password or TENURE_PASSWORD_FILE", user)
}
