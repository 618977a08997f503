package node

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/google/uuid"

	"tumbler/cluster"
	"tumbler/internal/sitename"
	"tumbler/internal/textfile"
	"tumbler/label"
	"tumbler/node/internal/sealing"
)

// MaxNumber is the highest number of a node. Its default ports are still below 65536.
const MaxNumber = 5000

const (
	maxHostLength = 253 // length of a DNS name
	maxWebhooks   = 8
	maxURLLength  = 2048
	maxScopes     = 32
)

// ConfigError is a problem in a configuration.
type ConfigError struct {
	Key     string // for instance listen.api
	Problem string // what is wrong, and what to do
}

func (b *ConfigError) Error() string { return b.Key + ": " + b.Problem }

// Validate checks every value. It returns all problems as joined *ConfigError. It reads no file.
func (c Config) Validate() error {
	var v validation
	v.checkIdentity(c)
	v.checkListen(c.Listen)
	if c.Listen.KMIP != 0 && c.Role == RoleRecovery {
		v.addProblem("listen.kmip", "a recovery node serves no clients: remove this key")
	}
	v.checkFiles(c)
	v.checkDisk(c.Disk)
	v.checkAudit(c.Audit)
	v.checkAuditSinks(c.AuditSinks)
	v.checkBackup(c.Backup)
	v.checkTimeouts(c.Timeouts)
	v.checkRewrap(c.Rewrap)
	v.checkKeys(c.Keys)
	v.checkWebhooks(c.Webhooks)
	v.checkKeystores(c.Keystores)
	v.oneOf("reads", c.Reads, ReadsUnderLease, ReadsUnderKeptLease, ReadsByQuorum)
	v.oneOf("log.level", c.Log.Level, "trace", "debug", "info", "warn", "error")
	v.oneOf("log.format", c.Log.Format, "json", "text")
	if c.OIDC != nil {
		v.checkOIDC(*c.OIDC)
	}
	return errors.Join(v.problems...)
}

type validation struct{ problems []error }

func (v *validation) addProblem(key, format string, args ...any) {
	v.problems = append(v.problems, &ConfigError{key, fmt.Sprintf(format, args...)})
}

func (v *validation) oneOf(key, value string, allowed ...string) {
	if !slices.Contains(allowed, value) {
		v.addProblem(key, "%q is not one of %s", value, strings.Join(allowed, ", "))
	}
}

var locationPattern = regexp.MustCompile(`^[A-Za-z0-9-]+\.[A-Za-z0-9-]+\.[0-9]{2}\.[0-9]{2}$`)

func (v *validation) checkIdentity(c Config) {
	if c.Instance == "" {
		v.addProblem("instance", "is missing: give the UUID of the service instance, the same on every node (make one with uuidgen)")
	} else if id, err := uuid.Parse(c.Instance); err != nil || id.String() != c.Instance {
		v.addProblem("instance", "%q is not a UUID in lower case, such as 0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10", c.Instance)
	} else if id == uuid.Nil {
		v.addProblem("instance", "is the all-zero UUID, which means none: make one with uuidgen")
	}
	switch {
	case c.Number == 0:
		v.addProblem("number", "is missing or 0: give the crypto unit's number, from 1")
	case c.Number > MaxNumber:
		v.addProblem("number", "%d is above %d: choose a lower one", c.Number, MaxNumber)
	}
	if c.Role == "" {
		v.addProblem("role", "is missing: operational or recovery")
	} else {
		v.oneOf("role", c.Role, RoleOperational, RoleRecovery)
	}
	if !locationPattern.MatchString(c.Location) {
		v.addProblem("location", "%q is not [region].[zone].[nn].[nn], such as eu-de.zone-1.01.02", c.Location)
	}
	if err := sitename.Check(c.Site); c.Site != "" && err != nil {
		v.addProblem("site", "%v", err)
	}
}

func (v *validation) checkListen(l Listen) {
	isHost := func(text string) bool {
		return net.ParseIP(text) != nil || !strings.ContainsAny(text, ":/ ") && label.CheckText(text) == nil
	}
	if !isHost(l.Host) {
		v.addProblem("listen.host", "%q is not a host: give an IP address or a name, and ports by their own keys", l.Host)
	}
	if !isHost(l.HealthHost) {
		v.addProblem("listen.health_host", "%q is not a host: give an IP address or a name, and the port as listen.health", l.HealthHost)
	}
	switch ip := net.ParseIP(l.Advertise); {
	case ip != nil && ip.IsUnspecified():
		v.addProblem("listen.advertise", "is needed when listen.host is %s: give the address at which other nodes reach this one", l.Host)
	case !isHost(l.Advertise):
		v.addProblem("listen.advertise", "%q is not a host: give an IP address or a name, without a port", l.Advertise)
	case len(l.Advertise) > maxHostLength:
		v.addProblem("listen.advertise", "has %d characters, and a DNS name at most %d", len(l.Advertise), maxHostLength)
	}
	taken := map[int]string{}
	for _, p := range []struct {
		key  string
		port int
	}{{"listen.api", l.API}, {"listen.cluster", l.Cluster}, {"listen.grep11", l.GREP11}, {"listen.health", l.Health}, {"listen.kmip", l.KMIP}} {
		switch {
		case p.port == 0: // KMIP is off. Or the unit's number is invalid, and there is already a problem about that
		case p.port < 1 || p.port > 65535:
			v.addProblem(p.key, "%d is not a port: 1 to 65535", p.port)
		case taken[p.port] != "":
			v.addProblem(p.key, "%d is also %s: give each its own port", p.port, taken[p.port])
		default:
			taken[p.port] = p.key
		}
	}
}

func (v *validation) checkFiles(c Config) {
	for _, f := range []struct{ key, path, what string }{
		{"data_dir", c.DataDir, "the directory for this node's data"},
		{"tls.ca", c.TLS.CA, "the CA's PEM file (`tumbler pki init` makes one)"},
		{"tls.cert", c.TLS.Cert, "this node's PEM certificate (`tumbler pki node` makes one)"},
		{"tls.key", c.TLS.Key, "the PEM file of its private key"},
		{"sealing.key_file", c.Sealing.KeyFile, "a file with the base64 of 32 random bytes (`openssl rand -base64 32`)"},
	} {
		if f.path == "" && f.key == "sealing.key_file" && (c.Sealing.Type == SealingTransit || c.Sealing.isHardware()) {
			continue
		}
		if f.path == "" {
			v.addProblem(f.key, "is missing: give %s", f.what)
		} else if err := label.CheckPath(f.path); err != nil {
			v.addProblem(f.key, "%q: %v", f.path, err)
		}
	}
	v.oneOf("sealing.type", c.Sealing.Type, SealingKeyFile, SealingTransit, SealingTPM, SealingPKCS11)
	v.checkHardware(c.Sealing)
	if c.Sealing.Transit != nil {
		v.checkTransit(c.Sealing.Transit)
	} else if c.Sealing.Type == SealingTransit {
		v.addProblem("sealing.transit", "is missing: give addresses, key and token_file")
	}
}

func (v *validation) checkDisk(d Disk) {
	const most = 1 << 20 // 1 TiB
	switch {
	case d.Reserve == 0:
		v.addProblem("disk.reserve_mib", "is 0: a rotation could not be cancelled on a full disk; 64 is usual")
	case d.Reserve > most:
		v.addProblem("disk.reserve_mib", "%d is above %d: sizes are in MiB, 64 is usual", d.Reserve, most)
	case d.MinFree > most:
		v.addProblem("disk.min_free_mib", "%d is above %d: sizes are in MiB, 512 is usual", d.MinFree, most)
	case d.MinFree < 2*d.Reserve:
		v.addProblem("disk.min_free_mib", "%d is below twice disk.reserve_mib (%d): make it at least that", d.MinFree, d.Reserve)
	}
}

func (v *validation) checkAudit(a Audit) {
	const most = 1 << 10 // 1 GiB
	if a.FileSize == 0 {
		v.addProblem("audit.file_mib", "is 0: at least 1, 64 is usual")
	}
	if a.FileSize > most {
		v.addProblem("audit.file_mib", "%d is above %d: sizes are in MiB, 64 is usual", a.FileSize, most)
	}
	if a.FileAge < time.Minute {
		v.addProblem("audit.file_age", "%s is too short: at least 1m, 24h is usual", a.FileAge)
	}
	if a.Keep != 0 && a.Keep < a.FileAge {
		v.addProblem("audit.keep", "%s is below audit.file_age (%s): make it at least that, or 0s to keep all files", a.Keep, a.FileAge)
	}
}

func (v *validation) checkKeys(k Keys) {
	const day = 24 * time.Hour
	for _, d := range []struct {
		key                string
		value, least, most time.Duration
	}{
		{"enable_after", k.EnableAfter, time.Millisecond, day},
		{"restore_after", k.RestoreAfter, time.Millisecond, day},
		{"purge_after", k.PurgeAfter, time.Millisecond, 365 * day},
		{"destroy_after", k.DestroyAfter, time.Millisecond, 365 * day},
		{"check_every", k.CheckEvery, 100 * time.Millisecond, 31 * day},
		{"policy_month", k.PolicyMonth, 100 * time.Millisecond, 31 * day},
	} {
		if d.value < d.least || d.value > d.most {
			v.addProblem("keys."+d.key, "%v is not between %v and %v", d.value, d.least, d.most)
		}
	}
	if age := k.MaxMasterKeyAge; age != 0 && age < time.Second {
		v.addProblem("keys.max_master_key_age", "%v is less than 1s: give an age such as 2160h "+
			"(90 days), or 0s for no limit", age)
	}
	if k.PrivateNetworks != nil && len(k.PrivateNetworks) == 0 {
		v.addProblem("keys.private_networks", "is empty: name a network, or remove the key to get the default")
	}
	for _, text := range k.PrivateNetworks {
		if _, err := netip.ParsePrefix(text); err != nil {
			v.addProblem("keys.private_networks", "%q is not a network such as 10.0.0.0/8", text)
		}
	}
}

func (v *validation) checkRewrap(r Rewrap) {
	if r.MaxClientLatency < time.Millisecond {
		v.addProblem("rewrap.max_client_latency", "%s is too short: at least 1ms, 20ms is usual, 24h turns the limit off", r.MaxClientLatency)
	}
}

func (v *validation) checkTimeouts(t Timeouts) {
	const least = 50_000_000 // 50 ms; package cluster takes no less
	switch {
	case t.Heartbeat < least:
		v.addProblem("timeouts.heartbeat", "%s is too short: at least 50ms, 500ms is usual", t.Heartbeat)
	case t.Election < t.Heartbeat:
		v.addProblem("timeouts.election", "%s is below timeouts.heartbeat (%s): make it at least that", t.Election, t.Heartbeat)
	case t.Lease < 4*t.Election:
		v.addProblem("timeouts.lease", "%s is below four times timeouts.election (%s): a change of leader would move partitions", t.Lease, t.Election)
	case t.Fence < t.Lease:
		v.addProblem("timeouts.fence", "%s is below timeouts.lease (%s): make it at least that", t.Fence, t.Lease)
	}
}

// scopePattern matches a scope (RFC 6749, section 3.3).
var scopePattern = regexp.MustCompile(`^[!#-\[\]-~]{1,200}$`)

func (v *validation) checkOIDC(o OIDC) {
	for _, f := range []struct{ key, value, what string }{
		{"oidc.name", o.Name, "the provider's name, for the button \"Sign in with NAME\""},
		{"oidc.issuer", o.Issuer, "the URL of the provider"},
		{"oidc.client_id", o.ClientID, "the name under which the provider knows the cluster"},
		{"oidc.client_secret_file", o.ClientSecretFile, "a file with the secret that the provider has issued"},
	} {
		if f.value == "" {
			v.addProblem(f.key, "is missing: give %s", f.what)
		} else if err := label.CheckPath(f.value); err != nil {
			v.addProblem(f.key, "%q: %v", f.value, err)
		}
	}
	if u, err := url.Parse(o.Issuer); o.Issuer != "" && (err != nil || u.Scheme != "https" || u.Host == "" || u.RawQuery != "" || u.Fragment != "") {
		v.addProblem("oidc.issuer", "%q is not the URL of a provider, such as https://login.example.com", o.Issuer)
	}
	if u, err := url.Parse(o.Address); err != nil || u.Scheme != "https" || u.Host == "" || strings.Trim(u.Path, "/") != "" || u.RawQuery != "" || u.Fragment != "" {
		v.addProblem("oidc.address", "%q is not an https URL without a path, such as https://tumbler.example.com:8443", o.Address)
	}
	if len(o.Scopes) > maxScopes {
		v.addProblem("oidc.scopes", "has %d scopes, and at most %d are allowed", len(o.Scopes), maxScopes)
	}
	for _, scope := range o.Scopes {
		if !scopePattern.MatchString(scope) {
			v.addProblem("oidc.scopes", "%q is not one scope of 1 to 200 characters: write a list such as [profile, email]", scope)
		}
	}
	if len(o.Groups) == 0 {
		v.addProblem("oidc.groups", "is missing: give the id of an API key for each group that may sign in (`tumbler kms apikey list --output json`)")
	}
	for _, g := range o.Groups {
		if _, isText := g.Key.(string); !isText {
			v.addProblem("oidc.groups", "put the name %v in quotes", g.Key)
		}
		if id, err := uuid.Parse(fmt.Sprint(g.Value)); err != nil || id.String() != g.Value {
			v.addProblem("oidc.groups", "%v: %v is not the id of an API key: `tumbler kms apikey list --output json` shows the whole ids", g.Key, g.Value)
		}
	}
}

// CheckFiles checks the files that the configuration names: whether they exist, whether other users
// can read private keys, and whether the content is valid. It returns all problems as joined
// *ConfigError.
func (c Config) CheckFiles() error {
	var problems []error
	transit, token := cmp.Or(c.Sealing.Transit, new(Transit)), cmp.Or(c.Sealing.PKCS11, new(TokenKey))
	for _, f := range []struct {
		key, path string
		private   bool
		fix       string
	}{
		{"tls.ca", c.TLS.CA, false, "`tumbler pki init --dir DIR` makes one"},
		{"tls.cert", c.TLS.Cert, false, "`tumbler pki node --number " + strconv.Itoa(int(c.Number)) + "` makes one"},
		{"tls.key", c.TLS.Key, true, "`tumbler pki node --number " + strconv.Itoa(int(c.Number)) + "` makes it with its certificate"},
		{"sealing.key_file", c.Sealing.KeyFile, true, "`(umask 077; openssl rand -base64 32 > FILE)` makes one; " +
			"an existing unit's file needs its old key, which a restore takes from --sealing-key"},
		{"sealing.transit.token_file", transit.TokenFile, true, "it has a token, or an API key with the role Reader for the key"},
		{"sealing.transit.ca", transit.CA, false, "it has the CA of the transit engine"},
		{"sealing.pkcs11.module", token.Module, false, "give the path of the token's PKCS #11 library"},
		{"sealing.pkcs11.pin_file", token.PINFile, true, "it has the PIN of the token's user"},
		{"sealing.spare_public_key", c.Sealing.SparePublicKey, false, "copy the file .pub of `tumbler node spare-key`"},
	} {
		if problem := checkFile(f.path, f.private, f.fix); problem != "" && f.path != "" { // Validate has found those that are required
			problems = append(problems, &ConfigError{f.key, problem})
		}
	}
	if err := errors.Join(problems...); err != nil {
		return err
	}
	if _, err := sealing.ReadKeys(c.Sealing.KeyFile); err != nil && c.Sealing.KeyFile != "" {
		problems = append(problems, &ConfigError{"sealing.key_file", err.Error()})
	}
	if _, err := c.Sealing.readSpare(); err != nil {
		problems = append(problems, err)
	}
	if c.Backup != nil {
		if path, err := filepath.Rel(c.DataDir, c.Backup.To); err == nil && filepath.IsLocal(path) {
			problems = append(problems, &ConfigError{"backup.to", "is in data_dir, so the backups would be lost with the node: give another directory"})
		}
	}
	if _, err := c.keystoreOpener(); err != nil {
		problems = append(problems, err)
	}
	var wrong *cluster.ConfigError
	if _, err := c.TLS.read(c.Number); errors.As(err, &wrong) {
		problems = append(problems, &ConfigError{wrong.Key, fmt.Sprintf("%s: %v; %s", wrong.Value, wrong.Err, wrong.Hint)})
	}
	return errors.Join(problems...)
}

// CheckOIDCFiles checks the files for signing in with an OpenID provider. It returns all problems
// as joined *ConfigError. A node starts nevertheless, since people can sign in with API keys.
func (c Config) CheckOIDCFiles() error {
	if c.OIDC == nil {
		return nil
	}
	var problems []error
	if problem := checkFile(c.OIDC.ClientSecretFile, true, "write the secret that the provider has issued into it"); problem != "" {
		problems = append(problems, &ConfigError{"oidc.client_secret_file", problem})
	}
	if _, err := readServerCA(c.OIDC.CA); err != nil {
		problems = append(problems, &ConfigError{"oidc.ca", err.Error()})
	}
	return errors.Join(problems...)
}

func checkFile(path string, private bool, fix string) string {
	info, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return fmt.Sprintf("%s does not exist: %s", path, fix)
	case err != nil:
		return fmt.Sprintf("%v: give this process the right to read it", err)
	case info.IsDir():
		return fmt.Sprintf("%s is a directory: name the file in it", path)
	}
	if err := textfile.CheckPrivate(path, info.Mode()); err != nil && private {
		return err.Error()
	}
	return ""
}
