package main

import "regexp"

// exceptions lists the tests that may fail, and why.
var exceptions = []struct {
	name   *regexp.Regexp
	reason string
}{
	// A subtest that fails late ends the whole test.
	{regexp.MustCompile(`^TestAuthority(/|$)`), "it reads the debug output of Go's HTTP/2 library"},
	{regexp.MustCompile(`^TestAlarm$`), "it disarms an alarm that ends automatically here, as soon as there is space"},
	{regexp.MustCompile(`^TestAuthAlarm$`), "it raises an alarm, which only members can do here"},
}

// excuse returns why a test may fail, or "" if it must pass.
func excuse(name string) string {
	for _, exception := range exceptions {
		if exception.name.MatchString(name) {
			return exception.reason
		}
	}
	return ""
}
