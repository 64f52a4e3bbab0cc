package main

import (
	"slices"
	"testing"
)

// Most of the bugs are planted only in long runs, but any change of the client can break them.
func TestEveryBugFitsThePythonClient(t *testing.T) {
	all := bugs
	for _, b := range generatedBugs {
		all = append(all, b.bug)
	}
	for _, b := range slices.Concat(replicaBugs, discoveryBugs) {
		all = append(all, b.bug)
	}
	python := client{Command: []string{"../../../clients/python/conformance.py"}}

	for _, b := range all {
		if _, err := b.plant(python, t.TempDir()); err != nil {
			t.Error(err)
		}
	}
}
