package tenure

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

func TestEveryExportedNameIsDocumented(t *testing.T) {
	files := token.NewFileSet()
	require := func(name *ast.Ident, comments ...*ast.CommentGroup) {
		if name.IsExported() && !slices.ContainsFunc(comments, func(c *ast.CommentGroup) bool { return c != nil }) {
			t.Errorf("%v: %s has no comment", files.Position(name.Pos()), name)
		}
	}
	var group *ast.GenDecl
	visit := func(node ast.Node) bool {
		switch node := node.(type) {
		case *ast.GenDecl:
			group = node
		case *ast.FuncDecl:
			if node.Recv == nil || ast.IsExported(strings.TrimPrefix(types.ExprString(node.Recv.List[0].Type), "*")) {
				require(node.Name, node.Doc)
			}
			return false
		case *ast.TypeSpec:
			require(node.Name, node.Doc, group.Doc)
			node.TypeParams = nil // these are fields too
		case *ast.ValueSpec:
			if group.Lparen.IsValid() {
				require(node.Names[0], node.Doc, node.Comment)
			} else {
				require(node.Names[0], group.Doc)
			}
		case *ast.Field:
			for _, name := range node.Names {
				require(name, node.Doc, node.Comment)
			}
		case *ast.FuncType:
			return false
		}
		return true
	}
	for _, pattern := range []string{"*.go", "tenuretest/*.go", "oteltenure/*.go"} {
		paths, _ := filepath.Glob(pattern)
		for _, path := range paths {
			file, err := parser.ParseFile(files, path, nil, parser.ParseComments)
			check(t, err)
			if !strings.HasSuffix(path, "_test.go") && ast.FileExports(file) {
				ast.Inspect(file, visit)
			}
		}
	}
}
