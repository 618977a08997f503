package node

import (
	"cmp"
	"crypto/tls"
	"errors"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"time"

	"tumbler/internal/textfile"
	"tumbler/label"
	"tumbler/node/internal/auditsink"
)

// AuditSink is another system that gets the audit log of this node. docs/operate/audit-sinks.md
// says what it gets.
type AuditSink struct {
	// Name is the name of the sink in metrics and in the log. The node keeps the position of the
	// sink under it, so a sink with a new name gets all files again. Required.
	Name string `yaml:"name"`
	// Type is syslog, http or stdout. Required.
	Type string `yaml:"type"`
	// Address is host:port for syslog, which always has TLS. For http it is a URL that begins with
	// https://, except for a receiver on this machine. Required for these types.
	Address string `yaml:"address,omitempty"`
	// CA is the PEM file of the CA that signed the receiver's certificate. Default: the CAs of the
	// system.
	CA string `yaml:"ca,omitempty"`
	// Cert and Key are the PEM files of a client certificate. Default: none.
	Cert string `yaml:"cert,omitempty"`
	Key  string `yaml:"key,omitempty"`
	// TokenFile has a bearer token, for the type http. Only its owner and group may be able to read
	// it. Default: none.
	TokenFile string `yaml:"token_file,omitempty"`
	// Header is the name of a header whose whole value is in TokenFile. Default: the token follows
	// "Authorization: Bearer".
	Header string `yaml:"header,omitempty"`
	// Overlap is how long a collector of the type syslog may need to store what it has read. After
	// a failure it gets at least the entries of this time again. Default 30s; at most 2m.
	Overlap time.Duration `yaml:"overlap,omitempty"`
}

const (
	maxAuditSinks  = 4
	defaultOverlap = 30 * time.Second
	maxOverlap     = 2 * time.Minute // the lag is up to twice that, and must stay below that of the alert
)

var (
	sinkNamePattern = regexp.MustCompile(`^[a-z0-9][a-z0-9_-]{0,31}$`)
	headerPattern   = regexp.MustCompile(`^[A-Za-z][A-Za-z0-9_-]{0,63}$`)
)

func (v *validation) checkAuditSinks(all []AuditSink) {
	if len(all) > maxAuditSinks {
		v.addProblem("audit_sinks", "has %d sinks, and at most %d are allowed", len(all), maxAuditSinks)
	}
	for i, s := range all {
		if !sinkNamePattern.MatchString(s.Name) {
			v.addProblem("audit_sinks.name", "%q is not 1 to 32 lower-case letters, digits, - and _: give a name such as siem", s.Name)
		} else if slices.ContainsFunc(all[:i], func(other AuditSink) bool { return other.Name == s.Name }) {
			v.addProblem("audit_sinks.name", "%s is there twice: give each sink its own name", s.Name)
		}
		if s.Type == auditsink.Stdout && slices.ContainsFunc(all[:i], func(other AuditSink) bool { return other.Type == s.Type }) {
			v.addProblem("audit_sinks.type", "stdout is there twice: remove one")
		}
		v.oneOf("audit_sinks.type", s.Type, auditsink.Syslog, auditsink.HTTP, auditsink.Stdout)
		v.checkSinkAddress(s)
		v.checkSinkOptions(s)
	}
}

func (v *validation) checkSinkAddress(s AuditSink) {
	const key = "audit_sinks.address"
	isText := len(s.Address) <= maxURLLength && label.CheckText(s.Address) == nil
	switch s.Type {
	case auditsink.Syslog:
		host, port, err := net.SplitHostPort(s.Address)
		if number, _ := strconv.ParseUint(port, 10, 32); err != nil || host == "" || number < 1 || number > 65535 || !isText {
			v.addProblem(key, "of %q is not a host with a port, such as logs.example.com:6514", s.Name)
		}
	case auditsink.HTTP:
		switch u, err := url.Parse(s.Address); {
		case err != nil || u.Hostname() == "" || u.User != nil || u.Fragment != "" || !isText:
			v.addProblem(key, "of %q is not a URL such as https://example.com/audit, without user, password and fragment", s.Name)
		case u.Scheme != "https" && (u.Scheme != "http" || !isLoopback(u.Hostname())):
			v.addProblem(key, "of %q does not begin with https://: only a receiver on this machine can have http://", s.Name)
		}
	}
}

func (v *validation) checkSinkOptions(s AuditSink) {
	for _, o := range []struct {
		key              string
		isGiven, belongs bool
	}{
		{"address", s.Address != "", s.Type != auditsink.Stdout},
		{"ca", s.CA != "", s.Type != auditsink.Stdout},
		{"cert", s.Cert != "", s.Type != auditsink.Stdout},
		{"token_file", s.TokenFile != "", s.Type == auditsink.HTTP},
		{"overlap", s.Overlap != 0, s.Type == auditsink.Syslog},
	} {
		if o.isGiven && !o.belongs {
			v.addProblem("audit_sinks."+o.key, "of %q has no meaning for the type %q: remove it", s.Name, s.Type)
		}
	}
	if (s.Cert == "") != (s.Key == "") {
		v.addProblem("audit_sinks.cert", "of %q needs both cert and key: give the other one too", s.Name)
	}
	if s.Header != "" && (s.TokenFile == "" || !headerPattern.MatchString(s.Header)) {
		v.addProblem("audit_sinks.header", "of %q must be only the name of a header, such as X-Api-Key: its value belongs in token_file", s.Name)
	}
	if s.Overlap != 0 && (s.Overlap < time.Second || s.Overlap > maxOverlap) {
		v.addProblem("audit_sinks.overlap", "%v is not between 1s and %v", s.Overlap, maxOverlap)
	}
	for _, p := range s.paths() {
		if err := label.CheckPath(*p.path); *p.path != "" && err != nil {
			v.addProblem(p.key, "%q: %v", *p.path, err)
		}
	}
}

func (s *AuditSink) paths() []configPath {
	return []configPath{{"audit_sinks.ca", &s.CA}, {"audit_sinks.cert", &s.Cert}, {"audit_sinks.key", &s.Key}, {"audit_sinks.token_file", &s.TokenFile}}
}

// CheckAuditSinkFiles checks the files of the audit sinks. It returns all problems as joined
// *ConfigError. A node starts nevertheless: a sink sends the entries when its files are correct.
func (c Config) CheckAuditSinkFiles() error {
	var problems []error
	for _, s := range c.AuditSinks {
		_, err := readSinkTLS(auditsink.Target(s))
		problems = append(problems, err)
		if problem := checkFile(s.Key, true, ""); s.Key != "" && err == nil && problem != "" {
			problems = append(problems, &ConfigError{"audit_sinks.key", problem})
		}
		if s.TokenFile == "" {
			continue
		}
		if problem := checkFile(s.TokenFile, true, "write the token that the receiver expects into it"); problem != "" {
			problems = append(problems, &ConfigError{"audit_sinks.token_file", problem})
		} else if _, err := auditsink.ReadToken(s.TokenFile); err != nil {
			problems = append(problems, &ConfigError{"audit_sinks.token_file", err.Error()})
		}
	}
	return errors.Join(problems...)
}

// readSinkTLS reads the certificates of a sink.
func readSinkTLS(t auditsink.Target) (*tls.Config, error) {
	authorities, err := readServerCA(t.CA)
	if err != nil {
		return nil, &ConfigError{"audit_sinks.ca", err.Error()}
	}
	settings := &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: authorities}
	if t.Cert != "" {
		pair, err := textfile.ReadKeyPair(t.Cert, t.Key)
		if err != nil {
			return nil, &ConfigError{"audit_sinks.cert", err.Error()}
		}
		settings.Certificates = []tls.Certificate{pair}
	}
	return settings, nil
}

// startAuditSinks starts to send the audit log.
func (n *Node) startAuditSinks() *auditsink.Sinks {
	var targets []auditsink.Target
	for _, s := range n.config.AuditSinks {
		s.Overlap = cmp.Or(s.Overlap, defaultOverlap)
		targets = append(targets, auditsink.Target(s))
	}
	return auditsink.Start(auditsink.Config{
		Targets: targets, LogDir: filepath.Join(n.config.DataDir, "audit"), PositionDir: filepath.Join(n.config.DataDir, "audit-sinks"),
		Status: n.audit.Status, Identity: auditUnit{n.unit}.Identity, TLS: readSinkTLS, Stdout: os.Stdout,
		UserAgent: userAgent(), Now: n.clock.NowOrMachineTime, Logger: n.log.Named("audit"),
	})
}

func userAgent() string { return "tumbler/" + Version }

// closeAudit ends the audit log, and lets the sinks send its last lines.
func (n *Node) closeAudit() error {
	defer n.auditSinks.Close()
	return n.audit.Close()
}

func (n *Node) collectAuditSinks(send sendMetric) {
	for _, s := range n.auditSinks.Status() {
		send(gauge, "audit_sink_lag_seconds", "Age of the oldest line of the audit log that the receiver of a sink has not confirmed.", s.Lag.Seconds(), "sink", s.Name)
		send(counter, "audit_sink_failures_total", "Failed attempts to send the audit log to a sink.", float64(s.Failures), "sink", s.Name)
		send(counter, "audit_sink_gaps_total", "How often lines of the audit log were gone before a sink had sent them.", float64(s.Gaps), "sink", s.Name)
	}
}
