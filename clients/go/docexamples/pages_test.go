// Package docexamples runs the Go examples of the shared guides and of this client's README.
//
// Each test contains an example word for word, supplies its placeholders, and checks what its page
// promises. If you change an example, change its copy here too.
package docexamples

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

const (
	docs      = "../../../docs/"
	ownReadme = "../README.md"
)

// testedSources are the files whose code runs in a test. Some examples need other modules.
var testedSources = []string{
	"*_test.go",
	"../oteltenure/guide_test.go",
	"../recipes/outbox-postgres/outbox_test.go",
}

var goBlock = regexp.MustCompile("(?s)```go\n(.*?)```")

func TestEveryExampleIsInATest(t *testing.T) {
	var tested strings.Builder
	for _, pattern := range testedSources {
		paths, err := filepath.Glob(pattern)
		check(t, err)
		for _, path := range paths {
			tested.WriteString(withoutIndentation(read(t, path)))
		}
	}

	for _, page := range pages(t) {
		blocks := goBlock.FindAllStringSubmatch(read(t, page), -1)
		if page == ownReadme {
			blocks = blocks[1:] // TestTheFirstMinute in ../recipes takes it from the page
		}

		for _, block := range blocks {
			if !strings.Contains(tested.String(), withoutIndentation(block[1])) {
				t.Errorf("no test runs this example of %s:\n%s", page, block[1])
			}
		}
	}
}

func pages(t *testing.T) []string {
	all := []string{ownReadme, docs + "operating/monitor.md"}

	addPage := func(path string, _ fs.DirEntry, err error) error {
		if filepath.Ext(path) == ".md" {
			all = append(all, path)
		}
		return err
	}
	check(t, filepath.WalkDir(docs+"start", addPage))
	check(t, filepath.WalkDir(docs+"guides", addPage))
	check(t, filepath.WalkDir(docs+"reference", addPage))
	return all
}

func read(t *testing.T, path string) string {
	text, err := os.ReadFile(path)
	check(t, err)
	return string(text)
}

// withoutIndentation begins with a newline, so that only whole lines can match.
func withoutIndentation(code string) string {
	var text strings.Builder
	text.WriteString("\n")
	for line := range strings.Lines(code) {
		text.WriteString(strings.TrimLeft(line, " \t"))
	}
	return text.String()
}
