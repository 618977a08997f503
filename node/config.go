package node

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/goccy/go-yaml"
	"github.com/goccy/go-yaml/lexer"
	"github.com/goccy/go-yaml/token"

	"tumbler/api/client"
	"tumbler/api/web"
	"tumbler/internal/textfile"
	"tumbler/internal/yamlerror"
	"tumbler/node/internal/webhook"
)

// Config is the configuration file of a node. It is YAML. An unknown or repeated key is an error;
// keyAliases has the keys of earlier releases. configs/ explains every key. Relative paths are
// relative to the directory of the file.
type Config struct {
	// Instance is the UUID of the service instance: all crypto units that share one master key.
	// Required.
	Instance string `yaml:"instance"`
	// Number is the number of the crypto unit, from 1. No other node of the instance has it, and it
	// never changes. Required.
	Number uint32 `yaml:"number"`
	// Role is operational (serves keys) or recovery (keeps a backup of the master key, and
	// generates new ones). Required.
	Role string `yaml:"role"`
	// Location is [region].[zone].[nn].[nn]. Default local.zone-1.01.NN, with the number.
	Location string `yaml:"location"`
	// Site names the nodes that can be lost together with this one, such as a data center. Default:
	// none.
	Site string `yaml:"site,omitempty"`
	// DataDir is the directory for the crypto unit's file, the Raft log, the replicated state and
	// the audit log. Each node needs its own. Required.
	DataDir string `yaml:"data_dir"`

	// AllowSingleCustodian lets one administrator load several key parts although the signature
	// threshold is 2 or more. Default false.
	AllowSingleCustodian bool `yaml:"allow_single_custodian"`

	Listen   Listen   `yaml:"listen"`
	TLS      TLS      `yaml:"tls"`
	Sealing  Sealing  `yaml:"sealing"`
	Disk     Disk     `yaml:"disk"`
	Audit    Audit    `yaml:"audit"`
	Timeouts Timeouts `yaml:"timeouts"`
	Rewrap   Rewrap   `yaml:"rewrap"`
	Keys     Keys     `yaml:"keys"`
	Log      Log      `yaml:"log"`
	// Reads says how this node makes sure that clients get the current state: ReadsUnderLease
	// (default), ReadsUnderKeptLease or ReadsByQuorum. Nodes may differ in this.
	Reads string `yaml:"reads"`
	// Keystores configures the connections to keystores outside of the cluster.
	Keystores Keystores `yaml:"keystores"`
	// Backup makes the node write backups by itself. Default: it writes none.
	Backup *Backup `yaml:"backup,omitempty"`
	// OIDC lets people sign in to the web pages with an OpenID provider. Default: only with API
	// keys.
	OIDC *OIDC `yaml:"oidc"`

	// Webhooks are the receivers of notifications, at most 8. The Raft leader sends the
	// notifications, so all nodes need the same webhooks. Default: none.
	Webhooks []Webhook `yaml:"webhooks,omitempty"`
	// AuditSinks are the systems that get the audit log of this node, at most 4. Default: none.
	AuditSinks []AuditSink `yaml:"audit_sinks,omitempty"`

	// Maintenance is a flag of `tumbler node run`. The node replicates the state and lets
	// administrators zeroize its crypto unit, but serves no keys. A node whose unit has an old copy
	// of its file runs only in this mode.
	Maintenance bool `yaml:"-"`

	// AcceptCopy is a flag of `tumbler node run`. The node starts although its Raft log was copied,
	// for instance to another disk. Only the newest copy may run.
	AcceptCopy bool `yaml:"-"`

	warnings   []string // about replaced keys and doubtful paths in the file
	gossipPort int      // listen.gossip of format 0
	file       string   // from which LoadConfig has read it; "" if that cannot be read again
}

// Listen has the addresses of the node. A port that is 0 or missing gets its default, which depends
// on the unit's number.
type Listen struct {
	// Host is the address to listen on: an IP address or a name. Default 127.0.0.1.
	Host string `yaml:"host"`
	// Advertise is the host at which other nodes reach this one. Default: Host; required if that is
	// 0.0.0.0 or ::.
	Advertise string `yaml:"advertise"`
	// API is the TCP port of /api/v2 and /admin/v1, TLS 1.3. Default 8433 + 10 × number.
	API int `yaml:"api"`
	// Cluster is the TCP port for other nodes, mutual TLS 1.3. Default: API default + 1.
	Cluster int `yaml:"cluster"`
	// GREP11 is the TCP port of GREP11 and of the PKCS #11 module: gRPC with TLS 1.3. Default:
	// API + 2.
	GREP11 int `yaml:"grep11"`
	// KMIP is the TCP port of KMIP, with TLS 1.2 or 1.3. Clients expect 5696. Default 0: KMIP is
	// off. Only an operational node can have it.
	KMIP int `yaml:"kmip"`
	// Health is the TCP port of /healthz, /readyz and /metrics. Default: API default + 3.
	Health int `yaml:"health"`
	// HealthHost is the address of that port. It has TLS 1.3 without client certificates, and on
	// loopback also plain HTTP. Default 127.0.0.1.
	HealthHost string `yaml:"health_host"`
}

// TLS has the PEM files for the API port and for the connections between nodes.
type TLS struct {
	CA   string `yaml:"ca"`   // the CA that signs the certificates of nodes and administrators. Required.
	Cert string `yaml:"cert"` // this node's certificate, with the SAN URI tumbler://node/<number>. Required.
	Key  string `yaml:"key"`  // its private key. Only its owner and group may be able to read it. Required.
}

// Values of Sealing.Type.
const (
	SealingKeyFile = "keyfile"
	SealingTransit = "transit"
	SealingTPM     = "tpm"
	SealingPKCS11  = "pkcs11"
)

// Sealing says how the file of the crypto unit is encrypted.
type Sealing struct {
	// Type is keyfile: with a key in a file, transit: with a key of another service, tpm: with a
	// TPM 2.0, or pkcs11: with a key in a token. If several are configured, the others only
	// decrypt. That is how a node changes from one to another. Default keyfile.
	Type string `yaml:"type"`
	// KeyFile has one or more keys. Each line is the base64 of 32 random bytes. The first key
	// encrypts, and all of them decrypt. Only its owner and group may be able to read the file. It
	// should be on another disk than DataDir. Required with the type keyfile.
	KeyFile string `yaml:"key_file"`
	// Transit is required with the type transit.
	Transit *Transit `yaml:"transit"`
	// TPMDevice is the path of a TPM, or of the Unix socket of swtpm. Default with the type tpm:
	// DefaultTPMDevice.
	TPMDevice string `yaml:"tpm_device"`
	// PKCS11 is required with the type pkcs11.
	PKCS11 *TokenKey `yaml:"pkcs11"`
	// SparePublicKey is the file with the public half of a spare key, whose secret half also opens
	// the unit's file. Default: none.
	SparePublicKey string `yaml:"spare_public_key"`
}

// secretFile returns a file that only the user of the node may read.
func (c Config) secretFile() string {
	switch {
	case c.Sealing.isHardware():
		return c.TLS.Key
	case c.Sealing.Type == SealingTransit:
		return c.Sealing.Transit.TokenFile
	}
	return c.Sealing.KeyFile
}

// Disk says how much space must be free for DataDir. Sizes are in MiB.
type Disk struct {
	// MinFree: while less is free on the disk of a member, no node rewraps, and the member accepts
	// no new keys. If it is the leader, the whole cluster accepts none. Default 512; at least twice
	// Reserve.
	MinFree uint64 `yaml:"min_free_mib"`
	// Reserve is the size of a file in DataDir. When less than this is free, the node deletes the
	// file, so that a rotation can still be cancelled or finished. It creates the file again when
	// there is space. The audit log leaves one and a half times this size free, except for calls of
	// operators. Default 64.
	Reserve uint64 `yaml:"reserve_mib"`
}

const mebibyte = 1 << 20

func (d Disk) minFreeBytes() uint64 { return d.MinFree * mebibyte }
func (d Disk) reserveBytes() uint64 { return d.Reserve * mebibyte }

// auditMinFreeBytes returns how much space the audit log leaves free. Otherwise any client could
// fill the disk with calls, and so stop the node.
func (d Disk) auditMinFreeBytes() uint64 { return d.reserveBytes() * 3 / 2 }

// Audit configures the files of the audit log, in audit/ under DataDir.
type Audit struct {
	// FileSize is the size in MiB after which the next file begins. Default 64.
	FileSize uint64 `yaml:"file_mib"`
	// FileAge is the age after which the next file begins. Default 24h.
	FileAge time.Duration `yaml:"file_age"`
	// Keep is how long a finished file is kept, at least FileAge. 0s: forever, which is the
	// default.
	Keep time.Duration `yaml:"keep"`
}

// Values of Config.Reads. docs/operate/reads.md says which to choose.
const (
	ReadsUnderLease     = "lease"      // from the node's own state. This assumes that the machine is never stopped together with its clock
	ReadsUnderKeptLease = "kept-lease" // the same, and the node renews its lease also while it gets no calls
	ReadsByQuorum       = "quorum"     // each call waits for the leader and a majority
)

func (c Config) readsUnderLease() bool {
	return c.Reads == ReadsUnderLease || c.Reads == ReadsUnderKeptLease
}

// Timeouts are durations such as 500ms, 5s or 1m.
type Timeouts struct {
	// Heartbeat is how long a follower waits for the leader before it starts an election. Default
	// 500ms.
	Heartbeat time.Duration `yaml:"heartbeat"`
	// Election is how long a candidate waits for votes. Default 500ms; at least Heartbeat.
	Election time.Duration `yaml:"election"`
	// Lease is how long a node may make no progress with a partition before another node gets it.
	// Default 5s; at least four times Election, so that a change of the leader moves no partition.
	Lease time.Duration `yaml:"lease"`
	// Fence is how long the last steps of a rotation wait for an unreachable unit before it is
	// fenced. Default 30s; at least Lease.
	Fence time.Duration `yaml:"fence"`
}

// Rewrap configures how keys are encrypted again during a rotation.
type Rewrap struct {
	// MaxClientLatency is how long a client of any node may wait for the cluster before nodes
	// rewrap more slowly. Default 20ms.
	MaxClientLatency time.Duration `yaml:"max_client_latency"`
}

// Keys has the times and networks in the rules for keys. Each node applies its own values, so all
// nodes need the same ones.
type Keys struct {
	// EnableAfter is how long after it was disabled a key can be enabled. Default 30s.
	EnableAfter time.Duration `yaml:"enable_after"`
	// RestoreAfter is how long after its deletion a key can be restored. Default 30s; at most 24h.
	RestoreAfter time.Duration `yaml:"restore_after"`
	// PurgeAfter is how long after its deletion a key can be purged. Default 4h.
	PurgeAfter time.Duration `yaml:"purge_after"`
	// PolicyMonth is the length of a month in rotation policies. Default 720h, which is 30 days; at
	// most 31 days.
	PolicyMonth time.Duration `yaml:"policy_month"`
	// DestroyAfter is how long after its deactivation a managed key can be destroyed. Default 4h.
	DestroyAfter time.Duration `yaml:"destroy_after"`
	// CheckEvery is the time between two checks of a managed key in each of its keystores. Default
	// 6h.
	CheckEvery time.Duration `yaml:"check_every"`
	// MaxMasterKeyAge is the age of the master key above which the status warns, and an alert
	// fires. 0s: no limit, which is the default.
	MaxMasterKeyAge time.Duration `yaml:"max_master_key_age,omitempty"`
	// PrivateNetworks are the networks that the policy allowedNetwork calls private. Default:
	// loopback, and those of RFC 1918 and RFC 4193.
	PrivateNetworks []string `yaml:"private_networks,omitempty"`
}

// privateNetworks returns nil if the configuration names none. Config.Validate has checked them.
func (k Keys) privateNetworks() (networks []netip.Prefix) {
	for _, text := range k.PrivateNetworks {
		networks = append(networks, netip.MustParsePrefix(text))
	}
	return networks
}

// Log configures the node's log on standard error.
type Log struct {
	Level  string `yaml:"level"`  // trace, debug, info, warn or error. Default info.
	Format string `yaml:"format"` // json or text. Default json.
}

// Webhook is a receiver of notifications. docs/operate/notifications.md says how it must answer.
type Webhook struct {
	// URL is where the receiver accepts notifications. It must begin with https://, except for a
	// receiver on this machine. Required.
	URL string `yaml:"url"`
	// SecretFile has one or more secrets with which notifications are signed. Each line is whsec_
	// and the base64 of 24 to 64 random bytes. Only its owner and group may be able to read the
	// file. Required.
	SecretFile string `yaml:"secret_file"`
	// CA is the PEM file of the CA that signed the receiver's certificate. Default: the CAs of the
	// system.
	CA string `yaml:"ca"`
}

// name returns the URL without its query, which may have a secret.
func (w Webhook) name() string { return webhook.Receiver(w).Name() }

// OIDC configures signing in with an OpenID provider. docs/operate/openid-connect.md has an
// example.
type OIDC struct {
	// Name is the name of the provider, for the button "Sign in with NAME". Required.
	Name string `yaml:"name"`
	// Issuer is the URL of the provider, exactly as the provider writes it, or the URL of its
	// discovery document. Required.
	Issuer string `yaml:"issuer"`
	// ClientID is the name under which the provider knows the cluster. Required.
	ClientID string `yaml:"client_id"`
	// ClientSecretFile has the secret for ClientID. Only its owner and group may be able to read
	// it. Required.
	ClientSecretFile string `yaml:"client_secret_file"`
	// CA is the CA of the provider's certificate. Default: the CAs of the operating system.
	CA string `yaml:"ca"`
	// Address is the URL under which browsers reach this node, or the load balancer before it.
	// Default https://ADVERTISE:API. The provider must know the redirect URI
	// ADDRESS/ui/oidc/callback.
	Address string `yaml:"address"`
	// Scopes are the scopes that the node asks for besides openid, at most 32. Default: profile,
	// email, and groups if the provider lists it.
	Scopes []string `yaml:"scopes,omitempty"`
	// GroupsClaim is the claim with the groups of a person, or the path to it, such as
	// realm_access.roles. Default groups.
	GroupsClaim string `yaml:"groups_claim"`
	// Groups has the id of an API key for each group. People in the group get its roles. For people
	// in several groups, the first one counts. Required.
	Groups yaml.MapSlice `yaml:"groups"`
}

// pages returns the configuration for the web pages, or nil if there is no OpenID provider.
func (o *OIDC) pages() *web.OIDC {
	if o == nil {
		return nil
	}
	issuer := strings.TrimSuffix(o.Issuer, "/.well-known/openid-configuration")
	out := &web.OIDC{Name: o.Name, Issuer: issuer, ClientID: o.ClientID, ClientSecretFile: o.ClientSecretFile, CAFile: o.CA,
		Address: strings.TrimSuffix(o.Address, "/"), GroupsClaim: o.GroupsClaim, Scopes: o.Scopes}
	for _, g := range o.Groups {
		out.Groups = append(out.Groups, web.Group{Name: fmt.Sprint(g.Key), APIKeyID: fmt.Sprint(g.Value)})
	}
	return out
}

// The roles of a node.
const (
	RoleOperational = "operational"
	RoleRecovery    = "recovery"
)

// The default API port of unit N is 8433 + 10 N.
const (
	basePort     = 8433
	portsPerUnit = 10
)

// DefaultPort returns the default API port of a unit.
func DefaultPort(number uint32) int { return basePort + portsPerUnit*int(number) }

// LoadConfig reads and validates a configuration file, sets the defaults, and makes paths absolute.
// The error has every problem with its key and what to do. [Config.CheckFiles] checks the files
// that the configuration names.
func LoadConfig(path string) (Config, error) {
	absolute, err := filepath.Abs(path)
	if err != nil {
		return Config{}, err
	}
	data, err := textfile.ReadBytes(absolute)
	if errors.Is(err, fs.ErrNotExist) {
		return Config{}, fmt.Errorf("configuration %s does not exist: copy one of configs/ and adapt it", path)
	}
	if err != nil {
		return Config{}, fmt.Errorf("configuration: %w", err)
	}
	c, err := ParseConfig(data)
	if err == nil {
		err = c.checkLocalPaths(filepath.Dir(absolute))
	}
	if err != nil {
		return Config{}, fmt.Errorf("configuration %s: %w", path, err)
	}
	if info, err := os.Stat(absolute); err == nil && info.Mode().IsRegular() { // and not a pipe
		c.file = absolute
	}
	return c.ResolvePaths(filepath.Dir(absolute)), nil
}

// ParseConfig is like LoadConfig, for the content of a file. It does not make relative paths
// absolute.
func ParseConfig(data []byte) (Config, error) {
	data, err := textfile.Decode(data)
	if err != nil {
		return Config{}, err
	}
	for i, line := range bytes.Split(data, []byte("\n")) {
		if !utf8.Valid(line) { // the decoder would change invalid bytes without an error
			return Config{}, fmt.Errorf("line %d is not valid UTF-8: save the file in that encoding", i+1)
		}
	}
	if err := checkNumbers(string(data)); err != nil {
		return Config{}, err
	}
	c := defaults()
	decoder := yaml.NewDecoder(bytes.NewReader(data), yaml.Strict())
	if err := c.decode(decoder); err != nil {
		if errors.Is(err, io.EOF) {
			return Config{}, errors.New("the file is empty: copy one of configs/ and adapt it")
		}
		if _, ok := errors.AsType[*ConfigError](err); ok {
			return Config{}, err
		}
		return Config{}, fmt.Errorf("%s\nconfigs/ lists every key with its meaning", yaml.FormatError(withKey(yamlerror.Plain(err), string(data)), false, true))
	}
	if err := decoder.Decode(new(Config)); !errors.Is(err, io.EOF) {
		return Config{}, errors.New("the file has more than one YAML document: use one file for each node")
	}
	c = c.withDefaults()
	return c, c.Validate()
}

// decimal matches numbers that the YAML decoder does not change.
var decimal = regexp.MustCompile(`^(0|-?[1-9][0-9]*)$`)

// checkNumbers rejects numbers that the YAML decoder would change without an error. The decoder
// reads 010 as 8, and 2.5 as 2, even where a file name is expected.
func checkNumbers(text string) error {
	if strings.Count(text, "[")+strings.Count(text, "{") > 1000 { // the decoder would need minutes
		return errors.New("the file has more than 1,000 brackets: it is the wrong file")
	}
	numbers := []token.Type{token.IntegerType, token.BinaryIntegerType, token.OctetIntegerType, token.HexIntegerType, token.FloatType}
	for _, t := range lexer.Tokenize(text) {
		if slices.Contains(numbers, t.Type) && !decimal.MatchString(t.Value) {
			return fmt.Errorf("line %d: %s is not a whole decimal number: if it is a name, put it in quotes", t.Position.Line, t.Value)
		}
	}
	return nil
}

// withKey explains the errors about an invalid duration, for which the decoder names no key, and
// about a URL that it has split at the colon.
func withKey(err error, text string) error {
	for _, t := range lexer.Tokenize(text) {
		if strings.Contains(t.Value, "://") && t.NextType() == token.MappingValueType {
			return fmt.Errorf("line %d: put the URL in quotes: between { and } its colon would end a key", t.Position.Line)
		}
		if _, wrong := time.ParseDuration(t.Value); wrong != nil && wrong.Error() == err.Error() && t.Prev != nil && t.Prev.Prev != nil {
			return fmt.Errorf("line %d: %s: invalid duration %q: write a duration such as 30d, 1h30m or 500ms", t.Position.Line, t.Prev.Prev.Value, t.Value)
		}
	}
	return err
}

// defaults returns the defaults that do not depend on other values. The file is decoded into them,
// so that a 0 in the file replaces a default.
func defaults() Config {
	return Config{
		Sealing: Sealing{Type: SealingKeyFile},
		Disk:    Disk{MinFree: 512, Reserve: 64},
		Audit:   Audit{FileSize: 64, FileAge: 24 * time.Hour},
		Timeouts: Timeouts{
			Heartbeat: 500 * time.Millisecond, Election: 500 * time.Millisecond, Lease: 5 * time.Second, Fence: 30 * time.Second,
		},
		Keys: Keys{
			EnableAfter: 30 * time.Second, RestoreAfter: 30 * time.Second, PurgeAfter: 4 * time.Hour, PolicyMonth: 30 * 24 * time.Hour,
			DestroyAfter: 4 * time.Hour, CheckEvery: 6 * time.Hour,
		},
		Reads:  ReadsUnderLease,
		Rewrap: Rewrap{MaxClientLatency: 20 * time.Millisecond},
		Log:    Log{Level: "info", Format: "json"},
	}
}

// withDefaults sets the defaults that depend on other values.
func (c Config) withDefaults() Config {
	setDefault(&c.Location, fmt.Sprintf("local.zone-1.01.%02d", c.Number))
	setDefault(&c.Listen.Host, "127.0.0.1")
	setDefault(&c.Listen.HealthHost, "127.0.0.1")
	setDefault(&c.Listen.Advertise, c.Listen.Host)
	if c.Number > 0 && c.Number <= MaxNumber {
		setDefault(&c.Listen.API, DefaultPort(c.Number))
		setDefault(&c.Listen.Cluster, DefaultPort(c.Number)+1)
		setDefault(&c.Listen.GREP11, c.Listen.API+client.GREP11PortOffset)
		setDefault(&c.Listen.Health, DefaultPort(c.Number)+3)
	}
	if c.OIDC != nil {
		setDefault(&c.OIDC.Address, "https://"+net.JoinHostPort(c.Listen.Advertise, strconv.Itoa(c.Listen.API)))
		setDefault(&c.OIDC.GroupsClaim, "groups")
	}
	return c
}

func setDefault[T comparable](field *T, value T) {
	var none T
	if *field == none {
		*field = value
	}
}

// clusterAddress returns the address at which other nodes reach this one.
func (c Config) clusterAddress() string {
	return net.JoinHostPort(c.Listen.Advertise, strconv.Itoa(c.Listen.Cluster))
}
