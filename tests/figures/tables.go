package main

import (
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"text/template"
)

//go:embed tables.tmpl
var tablesText string

var templates = template.Must(template.New("").Option("missingkey=error").Funcs(template.FuncMap{
	"n":     formatNumber,
	"float": parseNumber,
	"div":   func(a, b float64) float64 { return a / b },
}).Parse(tablesText))

// render returns the table with this name. A figure that the output lacks is an error.
func render(name string, from output) (string, error) {
	var table strings.Builder
	err := templates.ExecuteTemplate(&table, name, from)
	return strings.TrimSpace(table.String()), err
}

// output is what a part has printed. The templates call its methods.
type output string

// JSON returns the object that tests/bench prints at its end.
func (o output) JSON() (object map[string]any, err error) {
	lines, err := o.All(`(?m)^\{.*\}$`)
	if err == nil {
		err = json.Unmarshal([]byte(lines[len(lines)-1][0]), &object)
	}
	return object, err
}

// All returns the matches of a regular expression with their groups, or an error if there is none.
func (o output) All(pattern string) ([][]string, error) {
	matches := regexp.MustCompile(pattern).FindAllStringSubmatch(string(o), -1)
	if matches == nil {
		return nil, fmt.Errorf("nothing in the output matches %q", pattern)
	}
	return matches, nil
}

// Number returns the number at the # of a regular expression, or the median if it matches often.
func (o output) Number(pattern string) (float64, error) {
	matches, err := o.All(strings.Replace(pattern, "#", `([\d.]+)`, 1))
	if err != nil {
		return 0, err
	}
	values := make([]float64, len(matches))
	for i, match := range matches {
		if values[i], err = parseNumber(match[1]); err != nil {
			return 0, err
		}
	}
	slices.Sort(values)
	return values[len(values)/2], nil
}

func parseNumber(text string) (float64, error) { return strconv.ParseFloat(text, 64) }

// formatNumber writes numbers like 0.48, 3.7 and 16,159.
func formatNumber(value float64) string {
	switch {
	case value < 2:
		return fmt.Sprintf("%.2f", value)
	case value < 10:
		return fmt.Sprintf("%.1f", value)
	}
	text := fmt.Sprintf("%.0f", value)
	for i := len(text) - 3; i > 0; i -= 3 {
		text = text[:i] + "," + text[i:]
	}
	return text
}

// describeMachine returns the table that says where the figures come from.
func describeMachine(commit string) (string, error) {
	cpu, cpuErr := os.ReadFile("/proc/cpuinfo")
	memory, memoryErr := os.ReadFile("/proc/meminfo")
	kibibytes, err := output(memory).Number(`MemTotal: +#`)
	model, sha := runtime.GOARCH, "no"
	if name := regexp.MustCompile(`model name\s*: (.*)`).FindSubmatch(cpu); name != nil {
		model = string(name[1])
	}
	if regexp.MustCompile(`\b(sha_ni|sha2)\b`).Match(cpu) {
		sha = "yes"
	}
	const table = "| commit | processor | cores | SHA instructions | memory | Go |\n" +
		"| --- | --- | --- | --- | --- | --- |\n| %s | %s | %d | %s | %.0f GiB | %s |"
	version := regexp.MustCompile(`[\d.]+`).FindString(runtime.Version())
	return fmt.Sprintf(table, commit, model, runtime.NumCPU(), sha, kibibytes/(1<<20), version), errors.Join(cpuErr, memoryErr, err)
}

// pageWith returns the page with each table between the two markers of its name.
func pageWith(tables map[string]string) (string, error) {
	text, err := os.ReadFile(pagePath)
	if err != nil {
		return "", err
	}
	page := string(text)
	for name, table := range tables {
		begin, end := "<!-- figures: "+name+" -->", "<!-- end: "+name+" -->"
		before, rest, _ := strings.Cut(page, begin)
		_, after, found := strings.Cut(rest, end)
		if !found {
			return "", fmt.Errorf("%s needs the lines %s and %s", pagePath, begin, end)
		}
		page = before + begin + "\n\n" + table + "\n\n" + end + after
	}
	return page, nil
}
