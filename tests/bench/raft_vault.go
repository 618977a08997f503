package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"tumbler/cli/devcluster"
)

// raftVault is HashiCorp's Vault with five nodes, Raft storage, TLS and an audit file. Each turn
// has a new cluster. The callers create transit keys with the root token on the active node, which
// is the fastest way.
type raftVault struct {
	comparison
	certificates *devcluster.Cluster // lends the certificate of its first node
}

// The arguments are: directory, number, port of the API, port of the cluster, directory of the
// certificates, and the API port of the first node.
const raftVaultConfig = `
disable_mlock = true
api_addr      = "https://127.0.0.1:%[3]d"
cluster_addr  = "https://127.0.0.1:%[4]d"
storage "raft" {
  path    = %[1]q
  node_id = "%[2]d"
  retry_join {
    leader_api_addr     = "https://127.0.0.1:%[6]d"
    leader_ca_cert_file = "%[5]s/ca.pem"
  }
}
listener "tcp" {
  address         = "127.0.0.1:%[3]d"
  cluster_address = "127.0.0.1:%[4]d"
  tls_cert_file   = "%[5]s/node-1.pem"
  tls_key_file    = "%[5]s/node-1.key"
}
`

func (*raftVault) delete() error { return nil }

func (v *raftVault) url(node int, path string) string {
	return fmt.Sprintf("https://127.0.0.1:%d/v1/%s", v.port+10*node, path)
}

func (v *raftVault) turn(ctx context.Context) (f figures, err error) {
	dir, err := os.MkdirTemp("", "tumbler-bench-vault-")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	for node := 1; node <= operational+recovery; node++ {
		process, err := v.start(ctx, filepath.Join(dir, fmt.Sprint(node)), node)
		if err != nil {
			return nil, err
		}
		defer func() { _, _ = process.Process.Kill(), process.Wait() }()
	}
	p, err := v.initialize(ctx, dir)
	if err != nil {
		return nil, err
	}
	var keys atomic.Int64
	create := func(ctx context.Context, _ int) error {
		return p.post(ctx, v.url(1, fmt.Sprint("transit/keys/bench-", keys.Add(1))), "{}", nil)
	}
	f = figures{}
	return f, v.measureCreates(ctx, f, create, func(int, float64) {})
}

func (v *raftVault) start(ctx context.Context, dir string, node int) (*exec.Cmd, error) {
	port, path := v.port+10*node, filepath.Join(dir, "vault.hcl")
	config := fmt.Appendf(nil, raftVaultConfig, dir, node, port, port+1, v.certificates.Path("pki"), v.port+10)
	if err := errors.Join(os.Mkdir(dir, 0o700), os.WriteFile(path, config, 0o600)); err != nil {
		return nil, err
	}
	process := exec.CommandContext(ctx, v.vault, "server", "-config", path)
	process.Env = []string{"HOME=" + dir, "DBUS_SESSION_BUS_ADDRESS=/dev/null"}
	return process, process.Start()
}

// initialize returns a poster with the root token when all nodes vote.
func (v *raftVault) initialize(ctx context.Context, dir string) (*poster, error) {
	p, err := newPoster(v.certificates.Path("pki/ca.pem"))
	if err != nil {
		return nil, err
	}
	var secrets struct {
		Keys  []string
		Token string `json:"root_token"`
	}
	err = keepTrying(ctx, func() error {
		return p.post(ctx, v.url(1, "sys/init"), `{"secret_shares":1,"secret_threshold":1}`, &secrets)
	})
	if err != nil {
		return nil, err
	}
	p.header.Set("X-Vault-Token", secrets.Token)
	for node := 1; node <= operational+recovery; node++ {
		err = errors.Join(err, keepTrying(ctx, func() error {
			return p.post(ctx, v.url(node, "sys/unseal"), fmt.Sprintf(`{"key":%q}`, secrets.Keys[0]), nil)
		}))
	}
	audit := fmt.Sprintf(`{"type":"file","options":{"file_path":%q}}`, filepath.Join(dir, "audit.log"))
	if err = errors.Join(err, keepTrying(ctx, func() error { return v.checkVoters(ctx, p) })); err != nil {
		return nil, err
	}
	return p, errors.Join(p.post(ctx, v.url(1, "sys/audit/file"), audit, nil),
		p.post(ctx, v.url(1, "sys/mounts/transit"), `{"type":"transit"}`, nil))
}

func (v *raftVault) checkVoters(ctx context.Context, p *poster) error {
	var state struct{ Data struct{ Voters []string } }
	err := p.send(ctx, http.MethodGet, v.url(1, "sys/storage/raft/autopilot/state"), "", &state)
	if err == nil && len(state.Data.Voters) < operational+recovery {
		err = fmt.Errorf("only the nodes %s of Vault vote", strings.Join(state.Data.Voters, ", "))
	}
	return err
}

// keepTrying calls do until it succeeds, for up to two minutes.
func keepTrying(ctx context.Context, do func() error) error {
	for began := time.Now(); ; time.Sleep(200 * time.Millisecond) {
		if err := do(); err == nil || ctx.Err() != nil || time.Since(began) > 2*time.Minute {
			return err
		}
	}
}
