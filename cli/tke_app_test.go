package cli

import (
	"bytes"
	"context"
	"html"
	"io"
	"maps"
	"mime/multipart"
	"net"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// browser uses the pages of `tumbler tke app` as a browser does.
type browser struct {
	t       *testing.T
	http    *http.Client
	address string // that the command has printed
	page    string // the last page, as text
	raw     string // the last page or file as it came
	status  int
	end     context.CancelFunc // presses Ctrl-C
	ended   chan int           // gets the exit code
}

// openApp starts `tumbler tke app` on the current workstation, and opens its page.
func (f *fakeNode) openApp(flags ...string) *browser {
	f.t.Helper()
	ctx, end := context.WithCancel(f.t.Context())
	jar, _ := cookiejar.New(nil) // it never fails
	b := &browser{t: f.t, end: end, ended: make(chan int, 1), http: &http.Client{Jar: jar, Transport: &http.Transport{
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			_, port, _ := net.SplitHostPort(address) // as Firefox, Chrome and Edge do for every name below localhost
			return (&net.Dialer{}).DialContext(ctx, network, "127.0.0.1:"+port)
		},
	}}}
	env, printed, out := maps.Clone(f.env), make(chan string), &firstWrite{text: make(chan string, 1)}
	go func() {
		b.ended <- run(ctx, append([]string{"tumbler", "tke", "app", "--output", "json"}, flags...), command.Streams{In: strings.NewReader(""), Out: out, Err: os.Stderr, Env: func(name string) string { return env[name] }})
		close(printed)
	}()
	f.t.Cleanup(func() { end(); <-printed })
	select {
	case text := <-out.text:
		b.address = regexp.MustCompile(`http://[^"]+`).FindString(text)
	case code := <-b.ended:
		f.t.Fatalf("the application ended with exit code %d", code)
	}
	b.get(b.address)
	if b.get(b.origin() + "/"); b.status != http.StatusOK {
		f.t.Fatalf("the page has status %d: %s", b.status, b.page)
	}
	return b
}

// firstWrite sends what is written first.
type firstWrite struct{ text chan string }

func (w *firstWrite) Write(data []byte) (int, error) {
	select {
	case w.text <- string(data):
	default:
	}
	return len(data), nil
}

func (b *browser) origin() string { return b.address[:strings.Index(b.address, "/?")] }

func (b *browser) get(address string) {
	b.t.Helper()
	r, err := http.NewRequestWithContext(b.t.Context(), http.MethodGet, address, nil)
	if err != nil {
		b.t.Fatal(err)
	}
	b.do(r)
}

func (b *browser) do(r *http.Request) {
	b.t.Helper()
	answer, err := b.http.Do(r)
	if err != nil {
		b.t.Fatal(err)
	}
	defer func() { _ = answer.Body.Close() }()
	body, err := io.ReadAll(answer.Body)
	if err != nil {
		b.t.Fatal(err)
	}
	if strings.Contains(string(body), testPassword) || strings.Contains(string(body), "meadow-copper-9") || strings.Contains(answer.Request.URL.String(), "horse") {
		b.t.Errorf("a password is in the page: %s", body)
	}
	if answer.Header.Get("Cache-Control") != "no-store" || !strings.Contains(answer.Header.Get("Content-Security-Policy"), "default-src 'none'") {
		b.t.Errorf("%s has the headers %v", r.URL, answer.Header)
	}
	b.status, b.raw, b.page = answer.StatusCode, string(body), html.UnescapeString(string(body))
}

func (b *browser) post(path string, form url.Values, header ...string) {
	b.t.Helper()
	r, err := http.NewRequestWithContext(b.t.Context(), http.MethodPost, b.origin()+path, strings.NewReader(form.Encode()))
	if err != nil {
		b.t.Fatal(err)
	}
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	r.Header.Set("Origin", b.origin())
	if len(header) > 0 {
		r.Header.Set(header[0], header[1])
	}
	b.do(r)
}

var (
	formRegexp   = regexp.MustCompile(`(?s)<form class="pad" method="post" action="/step".*?</form>`)
	idRegexp     = regexp.MustCompile(`name="situation" value="([^"]*)"`)
	secretRegexp = regexp.MustCompile(`<label class="field">([^<]*)<input type="password" name="(secret\d)" autocomplete="off" required(?: autofocus)?>`)
	buttonRegexp = regexp.MustCompile(`name="step" value="(\w+)"( disabled)?`)
)

// form returns what the browser sends when somebody presses the enabled button. secrets has a name
// and a value for each field. The page must ask for these secrets, and for no others.
func (b *browser) form(button string, secrets ...string) url.Values {
	b.t.Helper()
	form := formRegexp.FindString(b.page)
	values := url.Values{"step": {button}, "situation": {idRegexp.FindStringSubmatch(form)[1]}}
	for _, m := range buttonRegexp.FindAllStringSubmatch(form, -1) {
		if (m[1] == button) != (m[2] == "") {
			b.t.Fatalf("the button %s should be the only enabled one:\n%s", button, b.page)
		}
	}
	fields := secretRegexp.FindAllStringSubmatch(form, -1)
	if 2*len(fields) != len(secrets) {
		b.t.Fatalf("the page asks for %q, and not for %q", fields, secrets)
	}
	for i, f := range fields {
		if f[1] != secrets[2*i] {
			b.t.Fatalf("the page asks for %q, and not for %q", f[1], secrets[2*i])
		}
		values.Set(f[2], secrets[2*i+1])
	}
	return values
}

func (b *browser) press(button string, secrets ...string) {
	b.t.Helper()
	b.post("/step", b.form(button, secrets...))
}

// see checks that the page contains texts.
func (b *browser) see(texts ...string) {
	b.t.Helper()
	for _, text := range texts {
		if !strings.Contains(b.page, text) {
			b.t.Fatalf("the page does not have %q:\n%s", text, b.page)
		}
	}
}

const (
	aliceKey, bobKey = "Alice’s signature password", "Bob’s signature password"
	part1, part2     = "Password of key part 1", "Password of key part 2"
	partPassword     = "meadow-copper-9"
)

// newCustodians returns a cluster with a master key, whose administrators Alice and Bob both must
// sign. Each has a key part on the workstation.
func newCustodians(t *testing.T) *realCluster {
	t.Helper()
	p := newPartsCluster(t, 2, true, "Alice", "Bob")
	for n, description := range []string{"Alice's part", "Bob's part"} { // in this order, because tests name them by their KEYNUMs
		if _, err := p.workstationDir().AddKeyPart(description, partValue([]byte{1, 70}[n]), partPassword); err != nil {
			t.Fatal(err)
		}
	}
	return p
}

func TestRotationByThreeButtons(t *testing.T) {
	parallel(t)
	p := newCustodians(t)
	b := p.openApp()
	b.see("Alice, load part 1 of 2", "Alice and Bob sign the order.", "Commit needs all key parts.", "Rotate needs a committed master key.")
	second := b.form("load", aliceKey, testPassword, bobKey, testPassword, part1, partPassword) // a second tab

	b.press("load", aliceKey, testPassword, bobKey, "wrong", part1, partPassword)
	b.see("the password is wrong", "Alice, load part 1 of 2")
	if len(p.orders) > 0 {
		t.Fatal("an order was signed with a wrong password")
	}
	b.press("load", aliceKey, testPassword, bobKey, testPassword, part1, partPassword)
	b.see("Bob, load part 2 of 2", "Alice’s part is in all three crypto units.", "Compare the pattern of part 1 aloud", "Bob compares it", "Has 1 of 2 parts", "<td class=\"soft\">Units 1, 2 and 3</td>")
	for _, group := range regexp.MustCompile(`.{4}`).FindAllString(patternOf(1).String(), -1) {
		b.see("<span>" + group + "</span>")
	}
	if b.post("/step", second); b.status != http.StatusConflict || p.parts != 3 {
		t.Errorf("the form of the second tab: status %d, and %d parts were loaded", b.status, p.parts)
	}
	b.see("something has changed since you saw the page", "Bob, load part 2 of 2")
	early := b.form("load", bobKey, "", part2, "")
	early.Set("step", "commit")
	if b.post("/step", early); b.status != http.StatusConflict || len(p.approvals) > 0 {
		t.Errorf("a commit before the last part: status %d, approvals %v", b.status, p.approvals)
	}
	b.press("load", bobKey, testPassword, part2, "wrong")
	b.see("the password is wrong", "Bob, load part 2 of 2")
	b.press("load", bobKey, testPassword, part2, partPassword)
	p.checkRegisters(masterkey.NewRegisterFullUncommitted, patternOf(1, 70))
	b.see("Compare the new master key, then commit it", "Both parts are in all three crypto units. Two administrators sign the commit.", "Load needs empty new registers.")
	for _, group := range regexp.MustCompile(`.{4}`).FindAllString(patternOf(1, 70).String(), -1) {
		b.see("<span>" + group + "</span>")
	}
	p.stopAt = client.StateRewrapped
	b.press("commit", aliceKey, testPassword, bobKey, testPassword)
	b.see("Rotate to the new master key", "Commit is done.")
	p.stopAt = ""
	b.press("rotate", aliceKey, testPassword)
	b.see("All three crypto units have the new master key")
	if p.pattern() != patternOf(1, 70) || len(p.orders) != 1 || len(p.approvals) != 2 {
		t.Errorf("the master key is %v after %d orders and %d approvals", p.pattern(), len(p.orders), len(p.approvals))
	}
	b.see("Load needs a new key part of Alice.", "tumbler tke mk-add")
	b.end()
	if code := <-b.ended; code != command.ExitDone {
		t.Errorf("Ctrl-C: exit code %d", code)
	}
	p.openApp().see("Load needs a new key part of Alice.") // the same parts would make the same master key again
}

// TestCustodiansOnTwoWorkstations has Alice and Bob sign and load on workstations of their own. A
// file carries the signatures from one to the other.
func TestCustodiansOnTwoWorkstations(t *testing.T) {
	parallel(t)
	p := newCustodians(t)
	dir := p.env[workstation.EnvDir]
	bobs := t.TempDir()
	for _, name := range []string{"2.sigkey", "2.mkpart", "1.mkpart"} {
		if from := filepath.Join(dir, name); strings.Contains(string(mustRead(t, from)), "Bob") {
			mustWrite(t, filepath.Join(bobs, name), mustRead(t, from))
			if err := os.Remove(from); err != nil {
				t.Fatal(err)
			}
		}
	}
	alice := p.openApp()
	p.env[workstation.EnvDir] = bobs
	bob := p.openApp()
	bob.see("Compare the fingerprints of the crypto units")
	bob.see(regexp.MustCompile(`.{4}`).ReplaceAllString(p.identity(2), "$0 "))
	bob.press("trust")

	alice.see("Alice, sign the order for a new master key", "One more administrator must sign on another workstation.")
	alice.press("load", aliceKey, testPassword)
	alice.see("Take the order for a new master key to another workstation", "Signed by Alice.", "New master key:     from 2 key parts")
	bob.press("load", bobKey, testPassword) // Bob has followed his own page, so there are two files
	bob.see("Signed by Bob.", "Sign a file from another workstation")
	bob.post("/order/discard", nil)
	bob.see("One more administrator must sign on another workstation.")
	bob.bring(alice)
	bob.see("Bob, sign the order for a new master key", "Signed by Alice.")
	bob.press("load", bobKey, testPassword)
	if len(p.orders) != 1 {
		t.Fatalf("%d orders were submitted:\n%s", len(p.orders), bob.page)
	}
	bob.see("Bob, load part 1 of 2")
	bob.press("load", bobKey, testPassword, part1, partPassword)
	bob.see("Part 2 of 2 is missing", "Load waits for custodians on other workstations.")

	alice.reload("Alice, load part 2 of 2")
	alice.see("Bob’s part is in all three crypto units.")
	alice.press("load", aliceKey, testPassword, part2, partPassword)
	p.checkRegisters(masterkey.NewRegisterFullUncommitted, patternOf(1, 70))
	alice.press("commit", aliceKey, testPassword)
	bob.reload("Compare the new master key, then commit it")
	bob.bring(alice)
	bob.see("Bob, sign the commit of the new master key", patternOf(1, 70).String())
	bob.press("commit", bobKey, testPassword)
	alice.reload("Rotate to the new master key")
	alice.press("rotate", aliceKey, testPassword)
	alice.see("All three crypto units have the new master key")
	bob.reload("All three crypto units have the new master key")
	if bob.bring(alice); bob.status != http.StatusBadRequest {
		t.Errorf("an empty file: status %d", bob.status)
	}
}

// reload loads the page again until it has a text. It shows the cluster as it was at most a second
// ago.
func (b *browser) reload(text string) {
	b.t.Helper()
	for deadline := time.Now().Add(10 * time.Second); !strings.Contains(b.page, text) && time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		b.get(b.origin() + "/")
	}
	b.see(text)
}

// bring opens the file that another workstation has signed.
func (b *browser) bring(from *browser) {
	b.t.Helper()
	from.get(from.origin() + "/order")
	var body bytes.Buffer
	form := multipart.NewWriter(&body)
	file, err := form.CreateFormFile("order", "load.order")
	if err != nil {
		b.t.Fatal(err)
	}
	if from.status == http.StatusOK {
		_, _ = io.WriteString(file, from.raw)
	}
	if err := form.Close(); err != nil {
		b.t.Fatal(err)
	}
	r, err := http.NewRequestWithContext(b.t.Context(), http.MethodPost, b.origin()+"/order", &body)
	if err != nil {
		b.t.Fatal(err)
	}
	r.Header.Set("Content-Type", form.FormDataContentType())
	r.Header.Set("Origin", b.origin())
	b.do(r)
}

// TestFirstMasterKeyByThreeButtons creates the first master key of an instance.
func TestFirstMasterKeyByThreeButtons(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, false, "Alice")
	p.mustAddParts(1, 70)
	b := p.openApp()
	b.press("trust")
	b.see("Alice, load part 1 of 2", "This makes the first master key.", "Set immediate")
	b.press("load", aliceKey, testPassword, part1, partPassword)
	b.press("load", aliceKey, testPassword, part2, partPassword)
	b.press("commit", aliceKey, testPassword)
	b.see("Make the new master key the current one")
	b.press("rotate", aliceKey, testPassword)
	b.see("All three crypto units have the new master key", "Programs can create keys now.")
	if p.pattern() != patternOf(1, 70) || p.orders[0].Kind != order.Init {
		t.Errorf("the master key is %v", p.pattern())
	}
}

// TestACustodianRepeatsAPart has one crypto unit miss the first part, and checks that the page asks
// for the same part again.
func TestACustodianRepeatsAPart(t *testing.T) {
	parallel(t)
	p := newCustodians(t)
	b := p.openApp()
	p.beforePart = func(unit uint32) error {
		if unit == 2 {
			return admin.ErrUnitUnreachable
		}
		return nil
	}
	b.press("load", aliceKey, testPassword, bobKey, testPassword, part1, partPassword)
	b.see("Crypto unit 2 did not take key part 1", "Alice, load part 1 of 2", "Units 1 and 3")
	p.beforePart = nil
	b.press("load", aliceKey, testPassword, part1, partPassword)
	b.see("Bob, load part 2 of 2", "Units 1, 2 and 3")
	if strings.Contains(b.page, "did not take") {
		t.Error("the page still shows the problem")
	}
}

// TestAnotherCustodianIsFaster has no crypto unit take Alice's part, and then Bob load that part on
// another workstation. Alice's key part is still unused.
func TestAnotherCustodianIsFaster(t *testing.T) {
	parallel(t)
	p := newCustodians(t)
	b := p.openApp()
	p.beforePart = func(uint32) error { return admin.ErrUnitUnreachable }
	b.press("load", aliceKey, testPassword, bobKey, testPassword, part1, partPassword)
	b.see("did not take key part 1", "Alice, load part 1 of 2")
	p.beforePart = nil
	p.onAnotherWorkstation("2.sigkey", func() {
		p.mustAddParts(70)
		p.mustRun("", "tke", "cryptounit-mk-load", "--part", "1", "--mk", "1", "--keynum", "2", "--yes")
	})
	b.reload("Alice, load part 2 of 2")
	b.press("load", aliceKey, testPassword, part2, partPassword)
	p.checkRegisters(masterkey.NewRegisterFullUncommitted, patternOf(1, 70))
}

// TestAppNamesAdministratorsAsTheListDoes has another name for Alice on the workstation. Crypto
// units report her key part by the name in the list.
func TestAppNamesAdministratorsAsTheListDoes(t *testing.T) {
	parallel(t)
	p := newCustodians(t)
	path := filepath.Join(p.env[workstation.EnvDir], "1.sigkey")
	mustWrite(t, path, strings.Replace(string(mustRead(t, path)), "Alice", "Alina", 1))
	p.openApp().see("Alice, load part 1 of 2")
}

// TestAppWithoutCluster starts the application while no node answers. It shows that, and goes on
// when one does.
func TestAppWithoutCluster(t *testing.T) {
	parallel(t)
	p := newCustodians(t)
	var down atomic.Bool
	down.Store(true)
	p.mux.HandleFunc("GET "+client.AdminPrefix+"/overview", func(w http.ResponseWriter, r *http.Request) {
		if down.Load() {
			http.Error(w, "down", http.StatusServiceUnavailable)
			return
		}
		p.server.ServeHTTP(w, r)
	})
	b := p.openApp()
	b.see("The cluster cannot be read now")
	down.Store(false)
	b.reload("Alice, load part 1 of 2")
}

// TestAppReadsAgainAfterAnError lets the application fail to read the evidence, just after another
// command has loaded the last key part.
func TestAppReadsAgainAfterAnError(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice")
	p.mustAddParts(1, 70)
	var down atomic.Bool
	p.mux.HandleFunc("GET "+client.AdminPrefix+"/rotations/{digest}/receipt", func(w http.ResponseWriter, r *http.Request) {
		if down.Load() {
			http.Error(w, "down", http.StatusServiceUnavailable)
			return
		}
		p.server.ServeHTTP(w, r)
	})
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1", "--part", "1", "--parts", "2", "--keynum", "1")
	b := p.openApp()
	b.see("Alice, load part 2 of 2")
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "2", "--part", "2", "--keynum", "1")
	down.Store(true)
	b.reload("The cluster cannot be read now")
	down.Store(false)
	b.reload("Compare the new master key, then commit it")
}

// TestOpenBrowser checks that the address does not become an argument of a program, which other
// users can see.
func TestOpenBrowser(t *testing.T) {
	dir := t.TempDir()
	mustWrite(t, filepath.Join(dir, "xdg-open"), "#!/bin/sh\ncp \"$1\" "+dir+"/opened.part\necho \"$@\" > "+dir+"/arguments\nmv "+dir+"/opened.part "+dir+"/opened\n")
	if err := os.Chmod(filepath.Join(dir, "xdg-open"), 0o700); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	p := newCustodians(t)
	b := p.openApp("--open")
	for _, err := os.Stat(dir + "/opened"); err != nil; _, err = os.Stat(dir + "/opened") {
		time.Sleep(10 * time.Millisecond)
	}
	secret := b.address[strings.Index(b.address, "=")+1:]
	if arguments := string(mustRead(t, dir+"/arguments")); strings.Contains(arguments, secret) || !strings.Contains(string(mustRead(t, dir+"/opened")), b.address) {
		t.Errorf("the browser was started with %s", arguments)
	}
	b.end()
	<-b.ended
	if left, _ := filepath.Glob(filepath.Join(p.env[workstation.EnvDir], "*.html")); len(left) > 0 {
		t.Errorf("the application has left %q", left)
	}
}

func TestAppCancelsAnOrder(t *testing.T) {
	parallel(t)
	p := newCustodians(t)
	b := p.openApp()
	b.press("load", aliceKey, testPassword, bobKey, testPassword, part1, partPassword)
	form := regexp.MustCompile(`(?s).*(<form.*?Cancel as Bob)`).FindStringSubmatch(b.page)[1]
	b.post("/step", url.Values{"step": {"cancel"}, "situation": {idRegexp.FindStringSubmatch(form)[1]}, "secret0": {testPassword}})
	b.see("Alice, load part 1 of 2", "has cancelled the last order")
	p.checkRegisters(masterkey.NewRegisterEmpty, masterkey.Pattern{})
}

func TestOldFormDoesNotCancelAnotherOrder(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice")
	p.mustAddParts(1)
	load := []string{"tke", "cryptounit-mk-load", "--mk", "1", "--part", "1", "--parts", "2"}
	p.mustRun("", load...)
	b := p.openApp()
	_, form, _ := strings.Cut(b.page, "<summary>Cancel the order")
	p.mustRun("", "tke", "cryptounit-mk-clrnew", "--yes")
	p.mustRun("", load...)
	b.post("/step", url.Values{"step": {"cancel"}, "situation": {idRegexp.FindStringSubmatch(form)[1]}, "secret0": {testPassword}})
	b.see("something has changed since you saw the page")
}

func TestAppWaitsForAUnitThatIsDown(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice")
	p.mustAddParts(1, 70)
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1 2")
	p.Nodes[1].Unreachable.Set(admin.ErrUnitUnreachable)
	p.openApp().see("The new master key is waiting for crypto unit 2", `value="commit" disabled`, `value="rotate" disabled`, "Cancel as Alice")
}

// TestPeopleChooseWhoSigns has Bob bring the first part, and Alice's signature come from another
// workstation.
func TestPeopleChooseWhoSigns(t *testing.T) {
	parallel(t)
	p := newCustodians(t)
	b := p.openApp()
	parts, err := p.workstationDir().KeyParts()
	if err != nil {
		t.Fatal(err)
	}
	alices := slices.IndexFunc(parts, func(k workstation.KeyPartInfo) bool { return strings.HasPrefix(k.Description, "Alice") })
	// The form still has Alice's part, since the page has proposed her.
	b.post("/choose", url.Values{"signer": {"2", "1"}, "part": {strconv.Itoa(parts[alices].KeyNum)}, "count": {"3"}, "policy": {"online"}})
	b.see("Bob, load part 1 of 3", `<td class="wide">Bob's part</td>`)
	b.press("load", bobKey, testPassword, aliceKey, testPassword, part1, partPassword)
	if o := p.orders[0]; o.Parts != 3 || o.Policy != order.Online {
		t.Errorf("the order has %d parts and policy %v", o.Parts, o.Policy)
	}
	b.see("Alice, load part 2 of 3")
}

func TestAppRejectsForeignRequests(t *testing.T) {
	parallel(t)
	p := newCustodians(t)
	b := p.openApp()
	form := b.form("load", aliceKey, testPassword, bobKey, testPassword, part1, partPassword)
	for _, header := range [][2]string{{"Origin", "http://evil.example"}, {"Origin", "null"}, {"Origin", ""}, {"Sec-Fetch-Site", "same-site"}, {"Sec-Fetch-Site", "cross-site"}} {
		if b.post("/step", form, header[:]...); b.status != http.StatusForbidden {
			t.Errorf("%v: status %d", header, b.status)
		}
	}
	port := b.origin()[strings.LastIndex(b.origin(), ":"):]
	for address, status := range map[string]int{
		"http://evil.example" + port + "/": http.StatusMisdirectedRequest, // a name that points to this machine (DNS rebinding)
		"http://localhost" + port + "/":    http.StatusMisdirectedRequest,
		b.origin() + "/?key=wrong":         http.StatusForbidden,
		b.origin() + "/":                   http.StatusForbidden,
		b.origin() + "/live":               http.StatusForbidden,
		b.address:                          http.StatusOK,
	} {
		stranger := &browser{t: t, http: &http.Client{Transport: b.http.Transport}}
		if stranger.get(address); stranger.status != status || strings.Contains(stranger.page, "Alice") {
			t.Errorf("%s: status %d, not %d: %s", address, stranger.status, status, stranger.page)
		}
	}
	if len(p.orders) > 0 {
		t.Error("a foreign request has opened an order")
	}
}

// TestAStepGoesOnAfterCtrlC ends the application while a crypto unit takes a key part.
func TestAStepGoesOnAfterCtrlC(t *testing.T) {
	parallel(t)
	p := newCustodians(t)
	b := p.openApp()
	loads, release := make(chan struct{}), make(chan struct{})
	p.beforePart = func(unit uint32) error {
		if unit == 1 {
			close(loads)
			<-release
		}
		return nil
	}
	done, form := make(chan struct{}), b.form("load", aliceKey, testPassword, bobKey, testPassword, part1, partPassword)
	go func() {
		defer close(done)
		r, _ := http.NewRequestWithContext(t.Context(), http.MethodPost, b.origin()+"/step", strings.NewReader(form.Encode()))
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		r.Header.Set("Origin", b.origin())
		if answer, err := b.http.Do(r); err == nil { // the page after the step may come too late
			_ = answer.Body.Close()
		}
	}()
	<-loads
	if b.post("/step", form); b.status != http.StatusConflict {
		t.Errorf("a step while another one runs: status %d", b.status)
	}
	b.end()
	close(release)
	if code := <-b.ended; code != command.ExitDone || p.parts != 3 {
		t.Errorf("exit code %d, and %d crypto units have the part", code, p.parts)
	}
	<-done
}

// TestLivePage reads the changes of the page while another workstation loads a part.
func TestLivePage(t *testing.T) {
	parallel(t)
	p := newCustodians(t)
	b := p.openApp()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, b.origin()+"/live", nil)
	if err != nil {
		t.Fatal(err)
	}
	answer, err := b.http.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = answer.Body.Close() }()
	seen, buffer := "", make([]byte, 64<<10)
	wait := func(text string) {
		t.Helper()
		for !strings.Contains(html.UnescapeString(seen), text) {
			n, err := answer.Body.Read(buffer)
			if err != nil {
				t.Fatalf("%v: the page has no %q: %s", err, text, seen)
			}
			seen += string(buffer[:n])
		}
	}
	wait("data: <div class=\"lead\"")
	p.env["TUMBLER_KEYPART_PASSWORD"] = partPassword
	p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1", "--part", "1", "--parts", "2", "--keynum", "1,2")
	wait("load part 2 of 2")
}
