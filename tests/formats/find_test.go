package formats_test

import (
	"go/ast"
	"go/constant"
	"go/token"
	"go/types"
	"reflect"
	"regexp"
	"strconv"
	"strings"
)

// This file finds in the source what may be a part of a format.

var (
	// encoders matches functions whose last argument is encoded or decoded. Group 1 is the
	// encoding.
	encoders = regexp.MustCompile(`^(?:encoding|github.com/fxamacker)/(json|asn1|gob|xml|cbor)(?:/v2)?\.(?:\w+\.)?` +
		`(?:Marshal|Unmarshal|Encode|Decode|MarshalIndent)$`)
	// byteWriters matches functions with which code lays out bytes by hand.
	byteWriters = regexp.MustCompile(`^encoding/binary\.(\w+\.)?(Append|Put|Write|Encode)`)
	// pathUsers matches functions whose arguments are names of files.
	pathUsers = regexp.MustCompile(`^(path/filepath\.Join|os\.(Root\.)?(Create|OpenFile|WriteFile|Mkdir|MkdirAll|Rename|Link|Symlink))$`)
	// labels matches texts that separate the purposes of keys and signatures, or that mark our
	// data.
	labels = regexp.MustCompile(`^(tumbler[/-]\S*|tumbler_|TUMBLER[A-Z]+|EXPORTER-.*)$`)
	// keyLabels matches labels that count even in code that the catalog calls not stored.
	keyLabels = regexp.MustCompile(`^tumbler/v\d`)
	// fileConstants and fileSuffixes find names of files that reach their use through a struct.
	fileConstants = regexp.MustCompile(`(File|Dir)(Name)?$`)
	fileSuffixes  = regexp.MustCompile(`^\.[a-z]+$`)
	// formatConstants matches the names of constants that tell formats apart.
	formatConstants = regexp.MustCompile(`(?i)(format|magic|version)(v?\d+)?$`)
)

// storeKeyFunction makes the keys of the store.
const storeKeyFunction = ".dbKey"

// A finding is a type, constant or function that the catalog must know.
type finding struct {
	object   types.Object
	why      string
	encoding string // for a struct: cbor, json or asn1
}

// finder searches the source. It skips declarations that the catalog calls not stored.
type finder struct {
	*source
	catalog  *catalog
	findings map[string]finding // by Go name
	texts    []fact             // names of files, labels and keys of the store
	allTexts map[string]bool    // every constant text of the source, quoted
}

func find(s *source, c *catalog) *finder {
	f := &finder{source: s, catalog: c, findings: map[string]finding{}, allTexts: map[string]bool{}}
	for _, d := range s.declarations {
		f.inspectDeclaration(d)
		ast.Inspect(d.node, func(n ast.Node) bool {
			if e, ok := n.(ast.Expr); ok {
				f.inspectExpression(d, e)
			}
			return true
		})
	}
	return f
}

func (f *finder) inspectDeclaration(d declaration) {
	switch o := d.object.(type) {
	case *types.Const:
		if o.Type() == types.Typ[types.UntypedRune] || types.Identical(o.Type(), types.Typ[types.Byte]) {
			f.findings[d.name] = finding{o, "is a constant byte", ""}
		} else if formatConstants.MatchString(o.Name()) {
			f.findings[d.name] = finding{o, "has the name of a format's number", ""}
		}
	case *types.TypeName:
		fields, _ := o.Type().Underlying().(*types.Struct)
		for i := 0; fields != nil && !o.IsAlias() && i < fields.NumFields(); i++ {
			for _, encoding := range []string{"cbor", "asn1"} {
				if _, tagged := reflect.StructTag(fields.Tag(i)).Lookup(encoding); tagged {
					f.findings[d.name] = finding{o, "has tags for " + encoding, encoding}
				}
			}
		}
	}
}

func (f *finder) inspectExpression(d declaration, e ast.Expr) {
	if text, ok := f.textOf(e); ok {
		f.allTexts[strconv.Quote(text)] = true
		_, isLiteral := e.(*ast.BasicLit)
		_, inConstant := d.object.(*types.Const)
		switch {
		case keyLabels.MatchString(text):
			f.addText("label", text, d.name)
		case isLiteral && (fileSuffixes.MatchString(text) || inConstant && fileConstants.MatchString(d.name) && strings.Contains(text, ".")):
			f.addTexts("file", e)
		case isLiteral && labels.MatchString(text):
			f.addTexts("label", e)
		}
	}
	if f.catalog.ignores(d.name) {
		return
	}
	switch e := e.(type) {
	case *ast.BinaryExpr:
		if text, _ := f.textOf(e.X); e.Op == token.ADD && labels.MatchString(text) {
			f.addTexts("label", e.Y)
		}
	case *ast.CallExpr:
		f.inspectCall(d, e)
	}
}

func (f *finder) inspectCall(d declaration, call *ast.CallExpr) {
	called := nameOf(f.objectOf(call.Fun))
	if _, toBytes := call.Fun.(*ast.ArrayType); toBytes || called == "fmt.Appendf" {
		for _, argument := range call.Args {
			if text, _ := f.textOf(argument); strings.HasPrefix(text, "tumbler ") { // the start of a signed text
				f.addText("label", text, d.name)
			}
		}
	}
	switch encoder := encoders.FindStringSubmatch(called); {
	case encoder != nil && strings.HasSuffix(called, "Indent"):
		f.addEncoded(d, call.Args[0], encoder[1], true)
	case encoder != nil:
		writes := strings.HasSuffix(called, ".Marshal") || strings.HasSuffix(called, ".Encode")
		f.addEncoded(d, call.Args[len(call.Args)-1], encoder[1], writes)
	case byteWriters.MatchString(called):
		f.findings[d.name] = finding{d.object, "lays out bytes by hand", ""}
	case pathUsers.MatchString(called):
		f.addTexts("file", call.Args...)
	case strings.HasSuffix(called, storeKeyFunction):
		f.addTexts("store key", call.Args...)
	case strings.HasPrefix(called, "crypto/hkdf."):
		f.addTexts("label", call.Args...)
	case isPrintf(f.objectOf(call.Fun)):
		for i, argument := range call.Args[:len(call.Args)-1] {
			if text, _ := f.textOf(argument); labels.MatchString(text) {
				f.addTexts("label", call.Args[i+1])
			}
		}
	case f.Types[call.Fun].IsType() && len(call.Args) == 1:
		// An enumeration becomes a plain number or text before it is put into a message.
		from, isNamed := types.Unalias(f.TypeOf(call.Args[0])).(*types.Named)
		if _, toBasic := f.TypeOf(call).(*types.Basic); toBasic && isNamed && f.isOwn(from.Obj()) && len(f.valuesOf(from)) > 1 {
			f.findings[nameOf(from.Obj())] = finding{from.Obj(), "is an enumeration whose values are used as numbers or texts", ""}
		}
	}
}

func (s *source) textOf(e ast.Expr) (text string, isConstant bool) {
	if value := s.Types[e].Value; value != nil && value.Kind() == constant.String {
		return constant.StringVal(value), true
	}
	return "", false
}

// addTexts records the constant texts of which expressions are made.
func (f *finder) addTexts(kind string, expressions ...ast.Expr) {
	for _, start := range expressions {
		f.trace(start, func(e ast.Expr) bool {
			text, isConstant := f.textOf(e)
			if isConstant && !f.catalog.ignores(f.enclosing(e)) {
				f.addText(kind, text, f.enclosing(e))
			}
			return !isConstant && canBeText(f.TypeOf(e))
		})
	}
}

func (f *finder) addText(kind, text, goName string) {
	if quoted := strconv.Quote(text); strings.Trim(text, "./-\x00") != "" && !f.catalog.ignores(quoted) {
		f.texts = append(f.texts, fact{path: kind + separator + quoted, goName: goName})
	}
}

// canBeText reports whether a type is a string, bytes, or a list of them.
func canBeText(t types.Type) bool {
	if list, ok := t.Underlying().(*types.Slice); ok {
		return types.Identical(list.Elem(), types.Typ[types.Byte]) || canBeText(list.Elem())
	}
	basic, ok := t.Underlying().(*types.Basic)
	return ok && basic.Info()&types.IsString != 0
}

// addEncoded finds the types that the argument of an encoder can have. If it cannot name a type,
// the finding is the function that has the value, unless that only reads.
func (f *finder) addEncoded(d declaration, argument ast.Expr, encoding string, writes bool) {
	f.trace(argument, func(e ast.Expr) bool {
		if f.catalog.ignores(f.enclosing(e)) {
			return false
		}
		t := element(f.TypeOf(e))
		_, isLiteral := e.(*ast.CompositeLit)
		if types.IsInterface(t) && (isLiteral || f.given[f.objectOf(e)] != nil) {
			return true
		}
		named, isNamed := t.(*types.Named)
		switch _, isBasic := t.Underlying().(*types.Basic); {
		case isBasic, encoding == "cbor" && types.IsInterface(t): // types for CBOR are also found by their tags
		case isNamed && !types.IsInterface(t):
			f.findings[nameOf(named.Obj())] = finding{named.Obj(), "is encoded as " + encoding + " in " + d.name, encoding}
		case writes:
			f.findings[f.enclosing(e)] = finding{nil, "encodes a value of type " + t.String() + " as " + encoding, ""}
		}
		return false
	})
}
