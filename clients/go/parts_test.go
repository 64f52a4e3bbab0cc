package tenure

import (
	"go/ast"
	"go/build"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// parts are the prefixes of this package's files, the lowest part first.
var parts = []string{"transport", "leases", "once", "jobs", "web", "primitives"}

// topFiles are about the whole package, and may use every part.
var topFiles = []string{
	"tenure.go", "doc_test.go", "example_test.go", "export_test.go", "parts_test.go", "suite_test.go",
}

// levelOf returns the position of a file's part, or -1 if it is in none.
func levelOf(file string) int {
	if slices.Contains(topFiles, file) {
		return len(parts)
	}
	prefix, _, _ := strings.Cut(file, "_")
	return slices.Index(parts, prefix)
}

func TestEveryFileIsInAPart(t *testing.T) {
	files, err := filepath.Glob("*.go")
	check(t, err)

	for _, file := range files {
		if levelOf(file) < 0 {
			t.Errorf("the name of %s must begin with one of %q", file, parts)
		}
	}
}

func TestAPartUsesOnlyThePartsBelowIt(t *testing.T) {
	t.Parallel()
	positions := token.NewFileSet()
	own, uses := resolveNames(t, positions)

	for name, object := range uses {
		if object.Pkg() != own {
			continue
		}
		use := positions.Position(name.Pos())
		home := positions.Position(object.Pos()).Filename
		if levelOf(home) > levelOf(use.Filename) {
			t.Errorf("%v uses %s from %s", use, name, home)
		}
	}
}

// resolveNames finds the declaration of each name in this package, including fields and methods.
func resolveNames(t *testing.T, positions *token.FileSet) (*types.Package, map[*ast.Ident]types.Object) {
	directory, err := build.ImportDir(".", 0)
	check(t, err)

	var files []*ast.File
	for _, name := range directory.GoFiles {
		file, err := parser.ParseFile(positions, name, nil, parser.SkipObjectResolution)
		check(t, err)
		files = append(files, file)
	}

	config := types.Config{Importer: compiledImports(t, positions, directory.Imports)}
	info := types.Info{Uses: map[*ast.Ident]types.Object{}}
	own, err := config.Check("tenure", positions, files, &info)
	check(t, err)
	return own, info.Uses
}

// compiledImports reads packages from the build cache, because their source would take seconds.
func compiledImports(t *testing.T, positions *token.FileSet, imports []string) types.Importer {
	arguments := append([]string{"list", "-export", "-f", "{{.ImportPath}}={{.Export}}"}, imports...)
	output, err := exec.Command("go", arguments...).Output()
	check(t, err)

	archives := map[string]string{}
	for line := range strings.Lines(string(output)) {
		path, archive, _ := strings.Cut(strings.TrimSpace(line), "=")
		archives[path] = archive
	}
	open := func(path string) (io.ReadCloser, error) { return os.Open(archives[path]) }
	return importer.ForCompiler(positions, "gc", open)
}
