// Package reflow wraps comments and the prose of Markdown files at 100 columns. Its test fails for
// a file that needs wrapping, and `make format` wraps it. Code, tables, headings and comments
// behind code stay as they are.
package reflow

import (
	"go/ast"
	"go/parser"
	"go/token"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"
)

// Width is the number of columns. A tab counts as four.
const Width = 100

// line is a line of a file. If it is prose, it consists of margin, bullet and text.
type line struct {
	whole  string
	margin string // indentation, with the mark of a comment
	bullet string // if the line begins an item of a list
	text   string // empty if the line is not prose
}

var (
	bullet = regexp.MustCompile(`^(?:[-*+]|\d+[.)]) +`)
	// A code span is one word, so that a search finds it.
	word = regexp.MustCompile("(?:`[^`]{1,70}`|\\S)+")
	// At the start of a line, these words would begin a list, a heading, a quote or a table.
	markup = regexp.MustCompile(`^(?:[-*+>|=]+|#+|\d+[.)]|<.*)$`)
	// A setting that is commented out, perhaps inside of a section that is commented out too.
	setting = regexp.MustCompile(
		`^(?:[#-] +)*(?:[a-z_.-][a-z0-9_.-]*:(?: |$)|(?:export )?\w+=|\[[A-Z][a-z]+\]$|shellcheck )`)
)

// Go wraps the comments of a Go file, unless it is generated.
func Go(source string) (string, error) {
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, "", source, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil || ast.IsGenerated(file) {
		return source, err
	}
	isComment := map[int]bool{}
	for _, group := range file.Comments {
		if isForTools(file, group) {
			continue
		}
		for _, comment := range group.List {
			isComment[files.Position(comment.Pos()).Line-1] = true
		}
	}
	return comments(source, "//", func(number int, _ string) bool { return isComment[number] }), nil
}

// isForTools reports whether a comment is the output of an example, or the C code of cgo.
func isForTools(file *ast.File, group *ast.CommentGroup) bool {
	return strings.HasPrefix(group.Text(), "Output:") || slices.ContainsFunc(file.Decls, func(d ast.Decl) bool {
		imports, ok := d.(*ast.GenDecl)
		return ok && imports.Tok == token.IMPORT && imports.Doc == group
	})
}

// Comments wraps the lines that begin with mark, such as # or //.
func Comments(source, mark string) string {
	return comments(source, mark, func(_ int, text string) bool { return mark != "#" || !setting.MatchString(text) })
}

func comments(source, mark string, isProse func(number int, text string) bool) string {
	var lines []line
	for number, whole := range strings.Split(source, "\n") {
		l := line{whole: whole}
		if text, ok := strings.CutPrefix(strings.TrimLeft(whole, " \t"), mark+" "); ok && isProse(number, strings.TrimLeft(text, " ")) {
			l = split(whole, len(whole)-len(text))
			isCode := strings.HasPrefix(text, " ") && l.bullet == "" && !continuesItem(lines, l)
			isCode = isCode || strings.HasPrefix(text, "# ")
			for strings.HasPrefix(l.text, mark+" ") { // a comment in code that is commented out
				l, isCode = split(whole, len(l.margin+l.bullet+mark)), false
			}
			if isCode {
				l.text = ""
			}
		}
		lines = append(lines, l)
	}
	return wrapAll(lines)
}

// Markdown wraps paragraphs and lists.
func Markdown(source string) string {
	var lines []line
	inFence := false
	for whole := range strings.SplitSeq(source, "\n") {
		l := split(whole, 0)
		isFence := strings.HasPrefix(l.text, "```")
		inFence = inFence != isFence
		isIndented := len(l.margin) >= 4 && l.bullet == "" && !continuesItem(lines, l)
		if inFence || isFence || isIndented || strings.IndexAny(l.text, "#|><") == 0 {
			l.text = ""
		}
		lines = append(lines, l)
	}
	return wrapAll(lines)
}

// split divides a line whose mark ends at start.
func split(whole string, start int) line {
	rest := strings.TrimLeft(whole[start:], " ")
	l := line{whole: whole, margin: whole[:len(whole)-len(rest)], bullet: bullet.FindString(rest)}
	l.text = rest[len(l.bullet):]
	return l
}

// continuesItem reports whether an indented line follows prose with the same or a lesser
// indentation that belongs to a list.
func continuesItem(before []line, l line) bool {
	for _, previous := range slices.Backward(before) {
		if previous.text == "" || previous.bullet != "" {
			return previous.text != "" && len(l.margin) <= len(previous.hanging())
		}
	}
	return false
}

// hanging returns the margin of the lines that continue l.
func (l line) hanging() string { return l.margin + strings.Repeat(" ", len(l.bullet)) }

// continues reports whether next belongs to the paragraph of l. It does not if the author has ended
// the line after a sentence, although the next word had room.
func (l line) continues(next line) bool {
	if next.text == "" || next.bullet != "" || next.margin != l.hanging() && l.bullet == "" {
		return false
	}
	endsSentence := strings.HasSuffix(l.text, ".") || strings.HasSuffix(l.text, ":")
	return !endsSentence || columns(l.whole+" "+word.FindString(next.text)) > Width
}

func wrapAll(lines []line) string {
	var result []string
	for len(lines) > 0 {
		end := 1
		if first := lines[0]; isTooLong(first) {
			text := first.text
			for ; end < len(lines) && lines[end-1].continues(lines[end]); end++ {
				text += " " + lines[end].text
			}
			result = append(result, wrap(first, words(text))...)
		} else {
			result = append(result, first.whole)
		}
		lines = lines[end:]
	}
	return strings.Join(result, "\n")
}

func isTooLong(l line) bool { return columns(l.whole) > Width && len(words(l.text)) > 1 }

// words returns the parts of a text between which a line may end.
func words(text string) (parts []string) {
	for _, w := range word.FindAllString(text, -1) {
		if len(parts) > 0 && (markup.MatchString(w) || setting.MatchString(w)) {
			parts[len(parts)-1] += " " + w
		} else {
			parts = append(parts, w)
		}
	}
	return parts
}

func wrap(first line, words []string) []string {
	lines := []string{first.margin + first.bullet + words[0]}
	for _, w := range words[1:] {
		if last := &lines[len(lines)-1]; columns(*last+" "+w) <= Width {
			*last += " " + w
		} else {
			lines = append(lines, first.hanging()+w)
		}
	}
	return lines
}

func columns(s string) int { return utf8.RuneCountInString(s) + 3*strings.Count(s, "\t") }
