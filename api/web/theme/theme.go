// Package theme has what the pages of a node and the application `tumbler tke app` share: the
// stylesheet, htmx, the drawing of a master key, and templates.
//
// A page begins with the template "top" and ends with "bottom"; both get a [Page]. Each type in
// views.go is the data of the template that its comment names. Pages contain no inline script and
// no inline style, and load nothing from other servers: see [SetHeaders].
package theme

import (
	"bytes"
	"crypto/sha256"
	"embed"
	"encoding/hex"
	"fmt"
	"html/template"
	"io/fs"
	"net/http"
	"path"
	"strconv"
	"strings"
	"sync"

	"tumbler/label"
)

// StaticPath is the path below which pages expect [ServeStatic].
const StaticPath = "/ui/static/"

//go:embed static/*
var staticFiles embed.FS

//go:embed templates/*.html
var templates embed.FS

// Page is the data of the templates "top" and "bottom".
type Page struct {
	Title   string
	Plain   bool // the page has no side bar
	Scripts bool // the page loads htmx
}

// Parse returns the templates of this package together with those in files that match the patterns.
func Parse(files fs.FS, patterns ...string) (*template.Template, error) {
	all, err := template.New("").Funcs(functions).ParseFS(templates, "templates/*.html")
	if err != nil {
		return nil, err
	}
	return all.ParseFS(files, patterns...)
}

// Execute returns the HTML of a template. Some text comes from other computers: characters that
// people cannot see, or that change how other characters look, become escape sequences. A line end
// other than \n would also end a server-sent event.
func Execute(t *template.Template, name string, data any) ([]byte, error) {
	var out bytes.Buffer
	if err := t.ExecuteTemplate(&out, name, data); err != nil {
		return nil, err
	}
	return []byte(label.EscapeLines(out.String())), nil
}

// Event returns HTML as a server-sent event.
func Event(html []byte) []byte {
	return append(append([]byte("data: "), bytes.ReplaceAll(bytes.TrimSpace(html), []byte("\n"), []byte("\ndata: "))...), "\n\n"...)
}

// functions are the functions that templates can call.
var functions = template.FuncMap{
	"marked": marked, "unitNames": func(units []uint32) string { return Sentence(UnitNames(units)) },
	"static": staticURL, "count": Count, "date": Date, "moment": Moment, "keyHue": keyHue, "keyBlade": keyBlade, "commandParts": commandParts,
	"digits": groups, "fold": fold, "fields": strings.Fields,
}

// SetHeaders sets the headers that limit what a page can do in the browser.
func SetHeaders(h http.Header) {
	h.Set("Content-Security-Policy", "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; form-action 'self'; "+
		"base-uri 'none'; frame-ancestors 'none'")
	h.Set("Cross-Origin-Opener-Policy", "same-origin")
	h.Set("Cross-Origin-Resource-Policy", "same-origin")
	h.Set("Referrer-Policy", "same-origin") // with no-referrer, older browsers would send forms with the header "Origin: null"
	h.Set("X-Content-Type-Options", "nosniff")
}

// staticFile is a file that pages load.
type staticFile struct {
	body      []byte
	mediaType string
}

// loadStatic returns the static files by their URL, and the URL of each by its name. A URL contains
// the first digits of the file's hash, so browsers can keep the file forever.
var loadStatic = sync.OnceValues(func() (files map[string]staticFile, urls map[string]string) {
	files, urls = map[string]staticFile{}, map[string]string{}
	entries, err := staticFiles.ReadDir("static")
	if err != nil {
		panic(err) // the files are part of the program
	}
	for _, e := range entries {
		body, err := staticFiles.ReadFile("static/" + e.Name())
		if err != nil {
			panic(err) // as above
		}
		hash := sha256.Sum256(body)
		url := StaticPath + hex.EncodeToString(hash[:6]) + "/" + e.Name()
		mediaType := map[string]string{".css": "text/css; charset=utf-8", ".js": "text/javascript; charset=utf-8", ".svg": "image/svg+xml"}[path.Ext(e.Name())]
		if mediaType == "" {
			mediaType = "text/plain; charset=utf-8"
		}
		files[url], urls[e.Name()] = staticFile{body, mediaType}, url
	}
	return files, urls
})

func staticURL(name string) (string, error) {
	_, urls := loadStatic()
	if urls[name] == "" {
		return "", fmt.Errorf("there is no static file %q", name)
	}
	return urls[name], nil
}

// ServeStatic serves the files that pages load, below StaticPath. The caller has called SetHeaders.
func ServeStatic(w http.ResponseWriter, r *http.Request) {
	files, _ := loadStatic()
	file, ok := files[r.URL.Path]
	if !ok {
		http.NotFound(w, r)
		return
	}
	w.Header().Set("Cache-Control", "public, max-age=31536000, immutable")
	w.Header().Set("Content-Type", file.mediaType)
	w.Header().Set("Content-Length", strconv.Itoa(len(file.body)))
	_, _ = w.Write(file.body) // an error means that the client has disconnected
}

// keyHue returns the class with the color of a master key. The first digits of its verification
// pattern choose one of 36.
func keyHue(pattern string) string {
	n, err := strconv.ParseUint(pattern[:min(4, len(pattern))], 16, 16)
	if err != nil {
		return "hue-0"
	}
	return "hue-" + strconv.FormatUint(n*36>>16, 10)
}

// keyBlade returns the outline of a master key's blade as an SVG path. Each of the first eight
// digits of the verification pattern makes one cut, which is as deep as the digit is high.
func keyBlade(pattern string) string {
	var d strings.Builder
	d.WriteString("M27 10H36V8H40")
	x := 40.0
	for _, digit := range pattern[:min(8, len(pattern))] {
		depth, _ := strconv.ParseUint(string(digit), 16, 4) // 0 for a character that is not a digit
		fmt.Fprintf(&d, "L%g %gH%g", x+2.5, 8+float64(depth*8)/10, x+7)
		x += 8
	}
	fmt.Fprintf(&d, "L%g 20L%g 23L%g 25H40V27H36V24H27Z", x+1, x+5, x+1)
	return d.String()
}

// textPart is a part of a text for people.
type textPart struct {
	Text string
	Code bool // it is between backquotes
}

// marked splits a text at backquotes, which enclose commands. Outside of them it rewrites times.
func marked(text string) []textPart {
	var parts []textPart
	for i, part := range strings.Split(text, "`") {
		if i%2 == 0 {
			part = forPeople(part)
		}
		parts = append(parts, textPart{part, i%2 == 1})
	}
	return parts
}

// groups splits a verification pattern into groups of size digits.
func groups(pattern string, size int) (out []string) {
	for len(pattern) > size {
		out, pattern = append(out, pattern[:size]), pattern[size:]
	}
	return append(out, pattern)
}

// commandParts splits a command before each flag, since a line may break only there. Joined with
// spaces, the parts are the command again.
func commandParts(command string) []string {
	parts := strings.Split(command, " --")
	for i := range parts[1:] {
		parts[i+1] = "--" + parts[i+1]
	}
	return parts
}
