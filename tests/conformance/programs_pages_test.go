package conformance_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/goccy/go-yaml"
)

// programPage is a page of docs/use/programs, with the values of this cluster in place of those
// that its reader must replace.
type programPage struct {
	*env
	file string
	text string
	dir  string // in which its commands run
}

// readPage returns a page of docs/use/programs.
func (e *env) readPage(file string) *programPage {
	e.Helper()
	text, err := os.ReadFile(filepath.Join("../../docs/use/programs", file))
	e.ok(err)
	own := strings.NewReplacer("https://keys.example.com:8443", e.url, "THE_INSTANCE", e.instance, "/etc/tumbler-ca.pem", e.ca, "my-", e.prefix)
	return &programPage{e, file, own.Replace(string(text)), e.TempDir()}
}

// followPage reads a page, and runs its commands. They create the API key that the example of the
// page then has.
func (e *env) followPage(file string) *programPage {
	e.Helper()
	p := e.readPage(file)
	p.shell(p.block("sh"))
	secret, err := os.ReadFile(filepath.Join(p.dir, "api.key"))
	e.ok(err)
	p.text = strings.ReplaceAll(p.text, "THE_API_KEY", strings.TrimSpace(string(secret)))
	return p
}

// block returns the only code block of the page in a language.
func (p *programPage) block(language string) string {
	p.Helper()
	blocks := regexp.MustCompile("(?s)\n```"+language+"\n(.*?)```").FindAllStringSubmatch(p.text, -1)
	if len(blocks) != 1 {
		p.Fatalf("%s has %d blocks of %s, but must have one", p.file, len(blocks), language)
	}
	return blocks[0][1]
}

// shell runs a script in which `tumbler` calls the node of the check as a Manager, and returns what
// it prints.
func (p *programPage) shell(script string) string {
	p.Helper()
	command := exec.CommandContext(p.ctx, "bash", "-euo", "pipefail", "-c", `tumbler() { "$0" "$@"; }`+"\n"+script, p.cluster.Binary())
	command.Dir = p.dir
	command.Env = slices.Concat(os.Environ(), p.cluster.Env(), []string{"TUMBLER_ADDRESS=" + p.cluster.Node(p.node).Address(), "TUMBLER_DIR=" + p.cluster.Path("pki")})
	return outputOf(command)
}

// pageSettings are the settings of an example. The check fails if it asks for one that is missing,
// and if it never asks for one that is there.
type pageSettings struct {
	page   *programPage
	values map[string]string
	unread map[string]bool
}

func (p *programPage) newSettings() *pageSettings {
	s := &pageSettings{p, map[string]string{}, map[string]bool{}}
	p.Cleanup(func() {
		if len(s.unread) > 0 && !p.Failed() {
			p.Errorf("%s has settings that the program does not read: %q", p.file, slices.Sorted(maps.Keys(s.unread)))
		}
	})
	return s
}

func (s *pageSettings) add(name, value string) { s.values[name], s.unread[name] = value, true }

func (s *pageSettings) get(name string) string {
	s.page.Helper()
	value, found := s.values[name]
	if !found {
		s.page.Fatalf("%s does not have the setting %s", s.page.file, name)
	}
	delete(s.unread, name)
	return value
}

// require checks a setting for which the program needs one certain value.
func (s *pageSettings) require(name, want string) {
	s.page.Helper()
	if got := s.get(name); got != want {
		s.page.Fatalf("%s: %s is %q, but the program needs %q", s.page.file, name, got, want)
	}
}

// variables returns the lines NAME=VALUE of the page.
func (p *programPage) variables() *pageSettings {
	s := p.newSettings()
	for line := range strings.Lines(p.block("env")) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		s.add(name, value)
	}
	return s
}

// manifests returns the Kubernetes objects of the page, as settings such as
// Secret/name.stringData.key. It also looks into texts that are JSON objects.
func (p *programPage) manifests() *pageSettings {
	s := p.newSettings()
	var add func(name string, value any)
	add = func(name string, value any) {
		var object map[string]any
		if text, isText := value.(string); isText && json.Unmarshal([]byte(text), &object) == nil {
			value = object
		}
		switch value := value.(type) {
		case map[string]any:
			for field, v := range value {
				add(name+"."+field, v)
			}
		case []any:
			for i, v := range value {
				add(fmt.Sprint(name, ".", i), v)
			}
		default:
			s.add(name, fmt.Sprint(value))
		}
	}
	for document := range strings.SplitSeq(p.block("yaml"), "---\n") {
		var object struct {
			Kind     string
			Metadata struct {
				Name        string
				Annotations map[string]any
			}
			Data, Spec map[string]any
			StringData map[string]any `yaml:"stringData"`
		}
		p.ok(yaml.Unmarshal([]byte(document), &object))
		add(object.Kind+"/"+object.Metadata.Name, map[string]any{"annotations": object.Metadata.Annotations, "data": object.Data, "spec": object.Spec, "stringData": object.StringData})
	}
	return s
}

// hcl returns the configuration of the page, as settings such as
// resource.type.name.block.attribute. Each line must open a block, close one, or set an attribute.
func (p *programPage) hcl() *pageSettings {
	s := p.newSettings()
	var blocks []string
	for line := range strings.Lines(p.block("hcl")) {
		line = strings.TrimSpace(line)
		name, value, isAttribute := strings.Cut(line, " = ")
		switch {
		case isAttribute && value == "{":
			blocks = append(blocks, strings.TrimSpace(name))
		case isAttribute:
			s.add(strings.Join(blocks, ".")+"."+strings.TrimSpace(name), strings.Trim(value, `"`))
		case strings.HasSuffix(line, " {"):
			blocks = append(blocks, strings.NewReplacer(" {", "", `"`, "", " ", ".").Replace(line))
		case line == "}" && len(blocks) > 0:
			blocks = blocks[:len(blocks)-1]
		case line != "":
			p.Fatalf("%s: cannot read the line %q", p.file, line)
		}
	}
	return s
}
