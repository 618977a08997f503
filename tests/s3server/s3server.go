// Package s3server runs a real S3 service on loopback for a test: SeaweedFS, with TLS and an access
// key. A proxy before it can cause the troubles of a bucket.
package s3server

import (
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	signer "github.com/aws/aws-sdk-go-v2/aws/signer/v4"

	"tumbler/internal/bucket"
	"tumbler/tests/authority"
	"tumbler/tests/need"
)

// Server is a service with one bucket. It ends with its test.
type Server struct {
	Direct  bucket.Config
	Proxied bucket.Config // see Intercept

	t         *testing.T
	transport *http.Transport
	intercept atomic.Pointer[Interceptor]
}

// Interceptor answers a request in place of the service, or passes it on.
type Interceptor func(w http.ResponseWriter, r *http.Request, service http.Handler)

const accessKey, secretKey = "test-access-key", "test-secret-key"

// program returns the path of weed: on PATH, or where scripts/deps.sh puts it.
func program(t *testing.T) string {
	if path, err := exec.LookPath("weed"); err == nil {
		return path
	}
	dir, err := os.Getwd()
	for ; err == nil && dir != "/"; dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "go.mod")); err == nil {
			break
		}
	}
	path := filepath.Join(dir, "bin/s3/bin/weed")
	if _, err := os.Stat(path); err != nil {
		need.Missing(t, "weed (SeaweedFS)")
	}
	return path
}

// Start returns when the bucket can store objects.
func Start(t *testing.T) *Server {
	t.Helper()
	weed, dir, ca := program(t), t.TempDir(), authority.New(t)
	files := ca.Issue("tumbler://s3")
	s := &Server{t: t, transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: ca.Pool()}}}
	s.must(os.WriteFile(filepath.Join(dir, "credentials"), []byte("[default]\naws_access_key_id = "+accessKey+"\naws_secret_access_key = "+secretKey+"\n"), 0o600))
	s.must(os.WriteFile(filepath.Join(dir, "s3.json"), fmt.Appendf(nil,
		`{"identities": [{"name": "test", "credentials": [{"accessKey": %q, "secretKey": %q}], "actions": ["Admin", "Read", "Write", "List"]}]}`,
		accessKey, secretKey), 0o600))
	args := []string{
		"-logtostderr", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-master.peers=none",
		"-master.volumeSizeLimitMB=1024", "-volume.max=32", "-volume.minFreeSpace=0", "-filer.localSocket=filer.sock",
		"-s3", "-s3.config=s3.json", "-s3.localSocket=s3.sock", "-s3.port.iceberg=0", "-s3.cert.file=" + files.Cert, "-s3.key.file=" + files.Key,
	}
	port := s.claimPorts()
	s.Direct = bucket.Config{Endpoint: fmt.Sprint("https://127.0.0.1:", port), Name: "backups", CAFile: ca.File, CredentialsFile: filepath.Join(dir, "credentials")}
	for i, part := range []string{"s3", "master", "volume", "filer"} {
		args = append(args, fmt.Sprintf("-%s.port=%d", part, port+2*i), fmt.Sprintf("-%s.port.grpc=%d", part, port+2*i+1))
	}
	log, err := os.Create(filepath.Join(dir, "log"))
	s.must(err)
	defer log.Close()
	command := exec.Command(weed, args...)
	command.Dir, command.Env, command.Stdout, command.Stderr = dir, []string{"HOME=" + dir, "TMPDIR=" + dir}, log, log
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	s.must(command.Start())
	ended := make(chan struct{})
	go func() { _ = command.Wait(); close(ended) }() // it ends only by a signal or an error, which its log has
	t.Cleanup(func() { _ = command.Process.Kill(); <-ended })

	for timeout := time.After(3 * time.Minute); ; {
		_ = s.Send(http.MethodPut, "", "") // fails if the bucket exists
		if err = errors.Join(s.Send(http.MethodPut, "ready", strings.Repeat("x", 4096)), s.Send(http.MethodDelete, "ready", "")); err == nil {
			break
		}
		select {
		case <-time.After(200 * time.Millisecond):
			continue
		case <-ended:
		case <-timeout:
		}
		text, _ := os.ReadFile(log.Name())
		t.Fatalf("SeaweedFS does not store objects: %v\n%s", err, text[max(0, len(text)-4000):])
	}
	s.startProxy(files)
	return s
}

// claimPorts returns the first of eight free ports, below those of package harness. It listens at
// the port before them, so that other tests choose other ports.
func (s *Server) claimPorts() int {
	listen := func(port int) (net.Listener, error) { return net.Listen("tcp", fmt.Sprint("127.0.0.1:", port)) }
search:
	for range 100 {
		first := 10_000 + 10*rand.IntN(200)
		claim, err := listen(first)
		if err != nil {
			continue
		}
		s.t.Cleanup(func() { claim.Close() })
		for port := first + 1; port <= first+8; port++ {
			free, err := listen(port)
			if err != nil {
				continue search
			}
			free.Close()
		}
		return first + 1
	}
	s.t.Fatal("found no free ports for SeaweedFS")
	return 0
}

func (s *Server) startProxy(files authority.CertFiles) {
	target, err := url.Parse(s.Direct.Endpoint)
	s.must(err)
	service := httputil.NewSingleHostReverseProxy(target) // it keeps the header Host, which is signed
	service.Transport = s.transport
	proxy := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if intercept := *s.intercept.Load(); intercept != nil {
			intercept(w, r, service)
		} else {
			service.ServeHTTP(w, r)
		}
	}))
	certificate, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	s.must(err)
	proxy.TLS = &tls.Config{Certificates: []tls.Certificate{certificate}}
	s.Intercept(nil)
	proxy.StartTLS()
	s.t.Cleanup(func() { proxy.CloseClientConnections(); proxy.Close() })
	s.Proxied = s.Direct
	s.Proxied.Endpoint = proxy.URL
}

// Intercept sets who gets the requests to Proxied. nil: the service.
func (s *Server) Intercept(i Interceptor) { s.intercept.Store(&i) }

// Refuse makes Proxied answer all requests of one method with an error of S3.
func (s *Server) Refuse(method string, status int, code string) {
	s.Intercept(func(w http.ResponseWriter, r *http.Request, service http.Handler) {
		if r.Method != method {
			service.ServeHTTP(w, r)
			return
		}
		w.WriteHeader(status)
		fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", code)
	})
}

// Send makes a request for an object as another program would. A PUT overwrites.
func (s *Server) Send(method, key, body string) error {
	address := strings.TrimSuffix(s.Direct.Endpoint+"/"+s.Direct.Name+"/"+key, "/")
	r, err := http.NewRequestWithContext(s.t.Context(), method, address, strings.NewReader(body))
	if err != nil {
		return err
	}
	r.Header.Set("X-Amz-Content-Sha256", "UNSIGNED-PAYLOAD")
	credentials := aws.Credentials{AccessKeyID: accessKey, SecretAccessKey: secretKey}
	if err := signer.NewSigner().SignHTTP(r.Context(), credentials, r, "UNSIGNED-PAYLOAD", "s3", bucket.DefaultRegion, time.Now()); err != nil {
		return err
	}
	answer, err := s.transport.RoundTrip(r)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if text, _ := io.ReadAll(answer.Body); answer.StatusCode/100 != 2 {
		return fmt.Errorf("%s %s: %s %s", method, key, answer.Status, text)
	}
	return nil
}

func (s *Server) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}
