// Command apidiff prints the changes of the module tumbler that break programs, one a line:
//
//	apidiff NEW_DIRECTORY OLD_DIRECTORY…
//
// Each line begins with the old directory. Unlike golang.org/x/exp/cmd/apidiff, it compiles
// nothing, and so takes seconds for a release instead of a minute.
package main

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"log"
	"os"
	"strings"

	"golang.org/x/exp/apidiff"
	"golang.org/x/tools/go/packages"
)

func main() {
	now := mustLoad(os.Args[1])
	for _, dir := range os.Args[2:] {
		for _, change := range apidiff.ModuleChanges(mustLoad(dir), now).Changes {
			if !change.Compatible {
				fmt.Printf("%s: %s\n", dir, change.Message)
			}
		}
	}
}

// mustLoad returns the types of the packages in dir that other programs can import.
func mustLoad(dir string) *apidiff.Module {
	config := &packages.Config{Dir: dir, Mode: packages.NeedName, ParseFile: parseDeclarations}
	all, err := packages.Load(config, "./...")
	if err != nil {
		log.Fatal(err)
	}
	var importable []string
	for _, p := range all {
		if p.Name != "main" && !strings.HasPrefix(p.PkgPath, "tumbler/tests/") && !strings.Contains(p.PkgPath+"/", "/internal/") {
			importable = append(importable, p.PkgPath)
		}
	}
	config.Mode |= packages.NeedTypes | packages.NeedSyntax | packages.NeedImports | packages.NeedDeps
	if all, err = packages.Load(config, importable...); err != nil {
		log.Fatal(err)
	}
	for p := range packages.Postorder(all) {
		for _, problem := range p.Errors {
			// Many imports are used only in the bodies of functions.
			if problem.Kind != packages.TypeError || !strings.HasSuffix(problem.Msg, " and not used") {
				log.Fatal(problem)
			}
		}
	}
	module := &apidiff.Module{Path: "tumbler"}
	for _, p := range all {
		adoptAliases(p.Types)
		module.Packages = append(module.Packages, p.Types)
	}
	for p := range packages.Postorder(all) {
		forgetFolder(p.Types)
	}
	return module
}

// parseDeclarations parses a file, and replaces the body of each function with an endless loop,
// which needs no return statement.
func parseDeclarations(positions *token.FileSet, name string, text []byte) (*ast.File, error) {
	file, err := parser.ParseFile(positions, name, text, parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}
	for _, declaration := range file.Decls {
		if f, ok := declaration.(*ast.FuncDecl); ok && f.Body != nil {
			f.Body.List = []ast.Stmt{&ast.ForStmt{Body: new(ast.BlockStmt)}}
		}
	}
	return file, nil
}
