# What `make ci`, `make test` and `make lint` run, in which order, and what runs at the same time.
# The Makefile includes this file.

# $(call timed,NAME) before a command prints the seconds that the command took.
timed = TIMEFORMAT="ci: $(1) took %0R seconds, and %P%% of a processor"; time
# Without the --jobs in MAKEFLAGS, make runs the prerequisites of a target one after the other.
IN_ORDER = env MAKEFLAGS=--no-print-directory $(MAKE)
# $(call steps,TARGETS) makes one target after the other. With `|| exit`, bash also prints the time
# of a step that has failed.
steps = for step in $(1); do $(call timed,$$step) $(IN_ORDER) $$step || exit; done

# bench-short needs the Git history. Without that it is a long step, like the others that need it.
HAS_HISTORY := $(shell git cat-file -t 9ec2e77b 2>/dev/null)

# The short steps must end within 45 minutes on two cores, with empty caches.
SHORT_STEPS := test test-crashes demo
LONG_STEPS := test-system demo-fips test-fips test-releases conformance pkcs11 kmip story leak-test \
	attack test-install test-package leak-proof test-fips-long $(if $(HAS_HISTORY),,bench-short)

ci: ## run all checks that a change must pass, and print the seconds of each (as root)
	@$(IN_ORDER) ci-short ci-long

ci-short: ## run the part of `make ci` that `.ci/run` runs on a fresh machine
	@$(call steps,deps)
	@$(MAKE) --jobs 2 ci-tests ci-lint
	@$(call steps,peers $(if $(HAS_HISTORY),bench-short))

ci-long: ## run the rest of `make ci`
	@$(call steps,$(LONG_STEPS))
	@$(call timed,chaos) $(IN_ORDER) chaos-audit KILLS=10 || exit
	@$(call timed,migration) $(IN_ORDER) peers ONLY=migration MOVED=1000 || exit
	@$(call timed,mutants) $(RELEASE) go run $(TAGS) ./tests/mutants -short || exit
	@$(call timed,bench) $(MAKE) bench KEYS=20000 || exit

ci-tests:
	@$(call steps,$(SHORT_STEPS))

# The linters use the time in which clusters wait. The steps that measure a speed follow them.
ci-lint:
	@$(call timed,lint) nice -n 19 $(IN_ORDER) lint || exit

# Strict mode is for the program that go starts, and for its children, but not for go itself.
STRICT := -exec 'env GODEBUG=fips140=only'

demo-fips: fips ## run `make demo` with bin/tumbler-fips in strict mode
	@GODEBUG=fips140=only bin/tumbler-fips version | grep 'strict, with the Go Cryptographic Module'
	@$(RELEASE) go run $(TAGS) $(STRICT) $(DEMO) -binary bin/tumbler-fips

# These tests reach the cryptography that the demo does not. They share its compiled packages.
STRICT_TESTS := StrictMode|XAES|ABatchShares|SealAndOpen|ImportedKeyDecrypts|SignInWithProvider

test-fips: ## test the mechanisms of the FIPS build in strict mode
	$(FIPS) $(GO_TEST) $(STRICT) -run 'StrictMode|Fuzz' ./cryptounit/mechanism

test-fips-long: deps-test ## test the rest of that build, also with the data of every release
	$(FIPS) $(GO_TEST) $(STRICT) -run '$(STRICT_TESTS)' ./cryptounit ./cryptounit/importer \
		./api/rest ./api/web ./internal/bucket ./keystore/aws
	$(FIPS) $(GO_TEST) $(STRICT) ./node/internal/sealing
	$(FIPS) $(GO_TEST) $(STRICT) ./tests/upgrade -args -releases

# The two halves of `make test`.

# The packages with the longest tests are first, so that they start first. Those that mostly wait
# alternate with those that mostly compute.
SYSTEM_TESTS := $(addprefix tumbler/tests/,operations web e2e cluster alerts kills rotationmodes)
TEST ?= $(filter-out $(SYSTEM_TESTS),$(shell go list ./cluster ./cli ./fsm ./tests/upgrade \
	./rewrap ./api/rest ./orchestrator ./tests/format0 ./...))
# These packages are tested without the race detector. It would find nothing, and make the tests
# ten times slower: a simulated cluster runs in one goroutine, the model in another program, and
# the last four only read the source. The code that readsim runs meets the race detector in the
# tests of cluster.
WITHOUT_RACE_DETECTOR := $(addprefix tumbler/tests/,sim readsim model mutants compatibility formats \
	reflow)

# The race detector does not check these packages of pure arithmetic. No goroutines share their
# data, and the tests would be several times slower.
ARITHMETIC := $(addprefix crypto/internal/fips140/,nistec/... edwards25519/... bigmod mlkem) \
	golang.org/x/crypto/scrypt
# -race also checks each conversion of a pointer. In these packages of others, that alone takes a
# tenth of the time of some tests. Races in them are still found.
REFLECTION := reflect internal/abi encoding/json github.com/fxamacker/cbor/v2
RACE := -race $(ARITHMETIC:%=-gcflags=%=-race=false) $(REFLECTION:%=-gcflags=%=-d=checkptr=0)
# By default a program with the race detector waits for a second before it ends. This setting
# removes the wait.
export GORACE ?= atexit_sleep_ms=0

# How many packages are tested at the same time. It is one more than the processors, because tests
# with clusters mostly wait.
PACKAGES ?= $(shell echo $$(($$(getconf _NPROCESSORS_ONLN) + 1)))

# -vet=off, because `make lint` runs go vet. The timeout is long because the machine may be busy
# with other programs.
GO_TEST := go test -vet=off $(TAGS) -timeout 60m

# These tests only compute, so they can use the time in which the others wait. With nice they do
# not make the others miss a timeout.
test-computing:
	@packages=$$(go list $(TAGS) $(TEST)); \
	packages=$$(grep -xF $(WITHOUT_RACE_DETECTOR:%=-e %) <<<"$$packages" || true); \
	[ -z "$$packages" ] || $(RELEASE) nice -n 19 $(GO_TEST) $$packages

# This test sends one request of 22 MB after the other. With the race detector each takes half of
# its time limit on an idle machine, so the test runs with the settings of a release.
LARGEST_REQUESTS := TestWhatTransitReturnsCanBeSentBack

test-with-race-detector:
	CGO_ENABLED=1 go build $(RACE) -ldflags='-s -w' $(TAGS),failpoints \
		-o bin/tumbler-race ./cli/tumbler
	$(WITH_CARDS) go build -ldflags='-s -w' $(TAGS),failpoints -o bin/tumbler-points ./cli/tumbler
	@packages=$$(go list $(TAGS) $(TEST)); \
	packages=$$(grep -vxF $(WITHOUT_RACE_DETECTOR:%=-e %) <<<"$$packages" || true); \
	failed=0; \
	! grep -qx tumbler/cluster <<<"$$packages" || \
		$(RELEASE) $(GO_TEST) -run 'Move|Address' ./cluster || failed=1; \
	! grep -qx tumbler/api/rest <<<"$$packages" || \
		$(RELEASE) $(GO_TEST) -run $(LARGEST_REQUESTS) ./api/rest || failed=1; \
	[ -z "$$packages" ] || \
		CGO_ENABLED=1 TUMBLER_BINARY=$(CURDIR)/bin/tumbler-race \
		TUMBLER_BINARY_WITHOUT_RACE_DETECTOR=$(CURDIR)/bin/tumbler-points \
		$(GO_TEST) $(RACE) -p $(PACKAGES) -skip $(LARGEST_REQUESTS) $$packages || failed=1; \
	exit $$failed

# The two halves of `make lint`.

check-format:
	@unformatted=$$(gofmt -l .); \
	if [ -n "$$unformatted" ]; then \
		printf 'not in the format of gofmt:\n%s\n' "$$unformatted" >&2; exit 1; fi

# Tools are built with `go build` or `go run`. `go tool` ignores the build flags in GOFLAGS, so it
# would compile the standard library once more.
LINTER := -modfile=scripts/tools.mod github.com/golangci/golangci-lint/v2/cmd/golangci-lint

linters:
	$(RELEASE) go build -ldflags='-s -w' -o bin/golangci-lint $(LINTER)
	$(RELEASE) bin/golangci-lint run ./...
	$(WITH_CARDS) bin/golangci-lint run ./cli/... ./keystore/... ./orchestrator/... ./pkcs11/... \
		./tests/orchestrator/... ./tests/pkcs11/... ./tests/rotationmodes/... \
		./tests/fixtures/softhsm/...
