package textfile

import (
	"bytes"
	"encoding/csv"
	"encoding/json"
	"errors"
	"regexp"
	"slices"
	"strings"
	"unicode"
)

// AccessKey is an access key of AWS, or of another service with its interface.
type AccessKey struct {
	ID, Secret   string
	SessionToken string // only temporary credentials have one
	Profile      string // the section of ~/.aws/credentials, or ""
}

// field returns the field for a name as the tools of AWS write it, or nil.
func (k *AccessKey) field(name string) *string {
	switch strings.TrimPrefix(strings.NewReplacer("_", "", " ", "").Replace(strings.ToLower(name)), "aws") {
	case "accesskeyid":
		return &k.ID
	case "secretaccesskey", "secretkey":
		return &k.Secret
	case "sessiontoken":
		return &k.SessionToken
	}
	return nil
}

// assignment matches a name and its value in ~/.aws/credentials, in a script, or in indented JSON.
// A comment may follow. Its mark needs a blank on both sides, since a secret can contain the mark.
var assignment = regexp.MustCompile(`^(?:export +|(?i:set +|\$env:))?"?(\w+)"?\s*[=:]\s*(?:"([^"]*)"[,;]?|'([^']*)';?|(.*?))(?:\s+[#;]\s.*)?$`)

// iamText matches what `aws iam create-access-key --output text` prints.
var iamText = regexp.MustCompile(`^ACCESSKEY\s+(\S+)\s+\d{4}-\S+\s+(\S+)\s+Active\b`)

// A Kubernetes Secret whose values are in base64 has both of these lines, in YAML or in JSON.
var (
	secretKind = regexp.MustCompile(`(?m)^\s*"?kind"?: *["']?Secret\b`)
	secretData = regexp.MustCompile(`(?m)^[\s-]*"?data"?:`)
)

// ErrSeveralAccessKeys means that a file does not say which of its access keys counts.
var ErrSeveralAccessKeys = errors.New("has several access keys")

// ParseAccessKey returns the access key in a decoded text. That is the CSV file of the AWS console,
// a file such as ~/.aws/credentials, a list of environment variables, or the ID and the secret on
// two lines. Of several access keys it takes that of the profile, unless profile is "". An error is
// a sentence without its subject, which is the name of the file.
func ParseAccessKey(text []byte, profile string) (AccessKey, error) {
	const forms = "needs the lines `aws_access_key_id = ID` and `aws_secret_access_key = SECRET`, or must be the CSV file of the AWS console"
	if indented := new(bytes.Buffer); json.Indent(indented, text, "", "") == nil {
		text = indented.Bytes()
		defer clear(text)
	}
	if secretKind.Match(text) && secretData.Match(text) {
		return AccessKey{}, errors.New("is a Kubernetes Secret: decode its values with `base64 -d`. The file " + forms)
	}
	lines := Lines(text)
	for n := range lines {
		lines[n] = Trim(strings.ReplaceAll(lines[n], "\u00a0", " "))
	}
	keys := accessKeysInCSV(lines)
	if len(keys) == 0 {
		keys = assignedAccessKeys(lines)
	}
	if len(keys) == 0 && len(lines) == 2 && !strings.ContainsAny(lines[0], " \t,;=:[\"") {
		keys = []AccessKey{{ID: lines[0], Secret: lines[1]}}
	}
	if len(keys) > 1 {
		if keys = slices.DeleteFunc(keys, func(k AccessKey) bool { return k.Profile != profile }); len(keys) != 1 || profile == "" {
			return AccessKey{}, ErrSeveralAccessKeys
		}
	}
	switch {
	case len(keys) == 0 && len(lines) == 1:
		return AccessKey{}, errors.New("has 1 line, and needs 2: the access key ID, and the secret access key. Or it " + forms)
	case len(keys) == 0 || keys[0].ID == "" || keys[0].Secret == "":
		return AccessKey{}, errors.New("has no access key ID with its secret. It " + forms)
	}
	return keys[0], keys[0].check()
}

// check returns an error if k was copied wrongly. Other services than AWS allow blanks in a secret.
func (k *AccessKey) check() error {
	isInvisible := func(c rune) bool { return !unicode.IsPrint(c) || c == unicode.ReplacementChar }
	if strings.Contains(k.ID, " ") || strings.ContainsFunc(k.ID+k.Secret+k.SessionToken, isInvisible) {
		return errors.New("has a blank or an invisible character inside the access key: copy the ID and the secret again")
	}
	return nil
}

// accessKeysInCSV returns an access key for each row below a header that names the ID. A
// spreadsheet may have saved the file again, with another separator.
func accessKeysInCSV(lines []string) (keys []AccessKey) {
	for _, separator := range ",;\t" {
		reader := csv.NewReader(strings.NewReader(strings.Join(lines, "\n")))
		reader.Comma, reader.FieldsPerRecord, reader.LazyQuotes = separator, -1, true
		rows, _ := reader.ReadAll() // nil after an error
		header := slices.IndexFunc(rows, func(row []string) bool {
			var k AccessKey
			return len(row) > 1 && slices.ContainsFunc(row, func(name string) bool { return k.field(name) == &k.ID })
		})
		if header < 0 {
			continue
		}
		for _, row := range rows[header+1:] {
			var k AccessKey
			for n, name := range rows[header] {
				if field := k.field(name); field != nil && n < len(row) {
					*field = Trim(row[n])
				}
			}
			if k != (AccessKey{}) {
				keys = append(keys, k)
			}
		}
		break
	}
	return keys
}

// assignedAccessKeys returns the access keys in lines with a name and a value. A section, or a name
// that appears again, begins the next one.
func assignedAccessKeys(lines []string) (keys []AccessKey) {
	var k AccessKey
	begin := func(profile string) {
		if k.ID != "" || k.Secret != "" {
			keys = append(keys, k)
		}
		k = AccessKey{Profile: profile}
	}
	for _, line := range lines {
		if section, ok := strings.CutPrefix(line, "["); ok {
			name, _, _ := strings.Cut(section, "]")
			begin(strings.TrimPrefix(Trim(name), "profile "))
		} else if m := assignment.FindStringSubmatch(line); m != nil && k.field(m[1]) != nil {
			if *k.field(m[1]) != "" {
				begin(k.Profile)
			}
			*k.field(m[1]) = Trim(m[2] + m[3] + m[4])
		} else if m := iamText.FindStringSubmatch(line); m != nil {
			keys = append(keys, AccessKey{ID: m[1], Secret: m[2]})
		}
	}
	begin("")
	return keys
}
