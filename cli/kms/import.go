package kms

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/textfile"
	service "tumbler/kms"
	"tumbler/strictjson"
)

// The limits of one call, well below those of a node: how many keys it creates, and how many bytes
// of key material and text it has.
const (
	maxBulkKeys  = 1000
	maxBulkBytes = 512 << 10
)

func importCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "import",
		Usage: "Create or import many keys at once",
		Description: "The file has one key on each line, as JSON. name is required. Optional are payload (the key material in base64), aliases, description, extractable\n" +
			"(true for a standard key) and id (a UUID of your choice). Without a payload a crypto unit creates the key material.\n" +
			"The command checks the whole file first. It then sends groups of up to 1,000 keys. If one key of a group cannot be created, for instance\n" +
			"because a key of the cluster has its alias, none of that group is. The keys of the groups before it exist then, and the error says how to continue with --from.\n\n" +
			"Example:\n   echo '{\"name\":\"orders\",\"aliases\":[\"orders\"],\"payload\":\"…\"}' > keys.jsonl\n" +
			"   tumbler kms import --bulk keys.jsonl --ids made.jsonl",
		Flags: slices.Concat([]urfave.Flag{command.StringFlag("bulk", "`FILE` with the keys; - is standard input"),
			command.StringFlag("ids", "write the name and ID of each created key to a new `FILE`, one per line"),
			command.StringFlag("key-ring", "create the keys in this key `RING` instead of default"),
			command.StringFlag("from", "start at this `LINE` of the file, from 1")}, command.KMSFlags()),
		Action: command.Action(s, importKeys),
	}
}

// bulkLine is a line of the file with the keys.
type bulkLine struct {
	ID          *string     `json:"id,omitempty"`
	Name        string      `json:"name"`
	Description string      `json:"description,omitempty"`
	Aliases     []string    `json:"aliases,omitempty"`
	Extractable bool        `json:"extractable,omitempty"`
	Payload     bulkPayload `json:"payload,omitempty"`
}

// bulkPayload is key material in base64. It is nil only if the field is absent.
type bulkPayload []byte

func (p *bulkPayload) UnmarshalJSON(raw []byte) (err error) {
	var text string
	if json.Unmarshal(raw, &text) != nil {
		return errors.New("payload must be base64 in quotes")
	}
	if *p, err = textfile.Base64([]byte(text)); err != nil {
		return fmt.Errorf("payload is not base64: %w", err)
	}
	return nil
}

func importKeys(ctx context.Context, i *command.Invocation) error {
	path := i.String("bulk", "")
	if path == "" {
		return i.UsageErrorf("--bulk is missing: name the file with the keys")
	}
	from, _, err := i.Uint("from", 1, 1<<40)
	if err != nil {
		return err
	}
	keys, lines, err := readBulk(i, path, int(max(from, 1)))
	if err != nil {
		return err
	}
	ids := io.Discard
	if out := i.String("ids", ""); out != "" {
		file, err := os.OpenFile(out, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
		if errors.Is(err, fs.ErrExist) {
			return command.FileExistsError(out)
		}
		if err != nil {
			return err
		}
		defer func() { _ = file.Close() }()
		ids = file
	}
	kms, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	progress := i.NewProgress()
	defer progress.Stop()
	out := json.NewEncoder(ids)
	for done := 0; done < len(keys); {
		batch := keys[done : done+bulkSize(keys[done:])]
		if err := sendBulk(ctx, kms, batch, lines[done], lines[done+len(batch)-1], out); err != nil {
			return err
		}
		done += len(batch)
		progress.Show(100*float64(done)/float64(len(keys)), "imported %s of %s", command.FormatCount(uint64(done)), command.Plural(len(keys), "key"))
	}
	progress.Stop()
	return i.PrintOK(map[string]int{"keys": len(keys)}, command.Plural(len(keys), "key")+" imported.")
}

// readBulk reads and checks the whole file. It returns the keys from a line on, and the number of
// each key's line.
func readBulk(i *command.Invocation, path string, from int) (keys []client.BulkKey, lines []int, err error) {
	var in io.Reader = i.Input
	if path != "-" {
		file, err := os.Open(path)
		if err != nil {
			return nil, nil, err
		}
		defer func() { _ = file.Close() }()
		in = file
	}
	taken := map[string]int{}
	err = textfile.EachLine(in, command.InputName(path), func(number int, line []byte) error {
		key, err := decodeBulk(line)
		if err != nil || number < from {
			return err
		}
		key.KeyRing = i.String("key-ring", "")
		keys, lines = append(keys, key), append(lines, number)
		return checkBulk(key, number, taken)
	})
	if err != nil {
		return nil, nil, fmt.Errorf("%w. Nothing was sent", err)
	}
	if len(keys) == 0 {
		return nil, nil, fmt.Errorf("%s has no keys from line %d on", path, from)
	}
	return keys, lines, nil
}

// checkBulk returns an error if a node would reject a key, whichever keys the cluster has. taken
// has the line of each alias and ID so far, and gets those of this key.
func checkBulk(key client.BulkKey, line int, taken map[string]int) error {
	if problem := (service.BulkKey{ID: key.ID, NewKey: service.NewKey{
		Name: key.Name, Description: key.Description, Aliases: key.Aliases, Extractable: key.Extractable, Payload: key.Payload,
	}}).Problem(); problem != "" {
		return errors.New(problem)
	}
	names := slices.Clone(key.Aliases)
	if id, ok := service.ParseID(key.ID); ok { // no alias looks like an ID
		names = append(names, service.FormatID(id))
	}
	for _, name := range names {
		if other, ok := taken[name]; ok {
			return fmt.Errorf("the key on line %d has the alias or ID %s too", other, name)
		}
		taken[name] = line
	}
	return nil
}

func decodeBulk(raw []byte) (client.BulkKey, error) {
	var l bulkLine
	if err := strictjson.Unmarshal(raw, &l); err != nil {
		if !json.Valid(raw) || raw[0] != '{' {
			err = fmt.Errorf("%w. The file needs one object on each line: `jq -c '.[]'` converts an array", err)
		}
		if field, ok := strings.CutPrefix(err.Error(), "json: unknown field "); ok {
			return client.BulkKey{}, fmt.Errorf("unknown field %s: a key can have id, name, description, aliases, extractable and payload", field)
		}
		return client.BulkKey{}, fmt.Errorf("not a key in JSON: %w", err)
	}
	if l.Payload != nil && len(l.Payload) == 0 {
		return client.BulkKey{}, errors.New("the payload is empty: omit it, and a crypto unit creates the key material")
	}
	if !l.Extractable && len(l.Payload) == 24 && hexText.MatchString(base64.StdEncoding.EncodeToString(l.Payload)) { // 32 hex digits are valid base64 too
		return client.BulkKey{}, errors.New("the payload looks like hex, and must be base64: convert it with `xxd -r -p | base64`")
	}
	if l.Name == "" {
		return client.BulkKey{}, errors.New("the key has no name")
	}
	id := ""
	if l.ID != nil {
		if id = *l.ID; id == "" {
			return client.BulkKey{}, errors.New("the id is empty: omit it, and the cluster creates one")
		}
	}
	return client.BulkKey{ID: id, CreateKeyRequest: client.CreateKeyRequest{
		Name: l.Name, Description: l.Description, Aliases: l.Aliases, Extractable: l.Extractable, Payload: l.Payload,
	}}, nil
}

// sendBulk creates keys in one call, and writes their names and IDs. The keys are on the lines
// first to last of the file.
func sendBulk(ctx context.Context, kms *client.KMS, keys []client.BulkKey, first, last int, ids *json.Encoder) error {
	lines := fmt.Sprintf("lines %d to %d", first, last)
	created, err := kms.CreateMany(ctx, keys)
	if errors.Is(err, client.ErrOutcomeUnknown) {
		return fmt.Errorf("%s: %w. Either all keys of these lines were created, or none: if there are none, continue with --from %d", lines, err, first)
	}
	if err != nil {
		remedy := "correct the problem, and continue"
		if needsKeyRing(err, keys[0].KeyRing) {
			remedy = "give --key-ring RING (`tumbler kms key-ring list` lists yours), and continue"
		} else if hasStatus(err, http.StatusForbidden) {
			remedy = "the API key has no permission for this. Continue with another API key, and"
		}
		return fmt.Errorf("%s: %w. No key of these lines was created: %s with --from %d", lines, err, remedy, first)
	}
	for n, id := range created {
		if err := ids.Encode(struct {
			Name string `json:"name"`
			ID   string `json:"id"`
		}{keys[n].Name, id}); err != nil {
			return fmt.Errorf("the keys of %s were created, but their IDs could not be written: %w", lines, err)
		}
	}
	return nil
}

// bulkSize returns how many of the keys go into the next call.
func bulkSize(keys []client.BulkKey) int {
	n, size := 0, 0
	for n < min(len(keys), maxBulkKeys) {
		k := keys[n]
		if size += len(k.Payload) + len(k.Name) + len(k.Description) + len(strings.Join(k.Aliases, "")); size > maxBulkBytes && n > 0 {
			break
		}
		n++
	}
	return n
}
