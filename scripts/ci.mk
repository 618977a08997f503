# The three levels of tests, and the linters. tests/README.md describes the levels. Each test says
# itself to which it belongs (tests/fixtures/level). The Makefile includes this file.

# With an empty cache, compiling takes more time than testing. These flags save a third of it: no
# information for debuggers, and no garbage collection in the compiler until it is needed.
QUICK := -gcflags=all=-dwarf=false '-toolexec=env GOGC=off GOMEMLIMIT=1536MiB'
# All tests, test programs and linters use these settings, and so share their compiled packages.
# They are those of `make cards`.
TESTING := CGO_ENABLED=1 GOEXPERIMENT=runtimesecret \
	GOFLAGS="$(GOFLAGS) -trimpath $(QUICK) -tags=hashicorpmetrics,pebblegozstd"

# The race detector does not check these packages of pure arithmetic. No goroutines share their
# data, and the tests would be several times slower.
ARITHMETIC := $(addprefix crypto/internal/fips140/,nistec/... edwards25519/... bigmod mlkem) \
	golang.org/x/crypto/scrypt
# -race also checks each conversion of a pointer. In these packages of others, that alone takes a
# tenth of the time of some tests. Races in them are still found.
REFLECTION := reflect internal/abi encoding/json github.com/fxamacker/cbor/v2
# With failpoints, the tests share their compiled packages with the program of the nodes.
RACE := -race $(TAGS),failpoints \
	$(ARITHMETIC:%=-gcflags=%=-race=false) $(REFLECTION:%=-gcflags=%=-d=checkptr=0)
# By default a program with the race detector waits for a second before it ends. This setting
# removes the wait.
export GORACE ?= atexit_sleep_ms=0

TEST ?= ./...
# How many packages are tested at the same time. It is one more than the processors, because tests
# with clusters often wait. With more, the nodes of the suites would miss their timeouts.
PACKAGES ?= $(shell echo $$(($$(getconf _NPROCESSORS_ONLN) + 1)))

# $(RUN_TESTS) STEP PACKAGES $(WITH) FLAGS runs tests. tests/run says more.
RUN_TESTS = $(TESTING) TUMBLER_BINARY=$(CURDIR)/bin/tumbler-points bin/run test
RUN_RACE_TESTS = $(TESTING) TUMBLER_BINARY=$(CURDIR)/bin/tumbler-race \
	TUMBLER_BINARY_WITHOUT_RACE_DETECTOR=$(CURDIR)/bin/tumbler-points bin/run test
# -vet=off, because `make lint` runs go vet. -count=1, because go does not see when the program of
# the nodes has changed. The timeout is long because the machine may be busy with other programs.
WITH = -- -vet=off -count=1 -timeout 60m -p $(PACKAGES)
# `make cover` sets COVERAGE. The tests and the programs that they start then write to COVER_DIR.
COVER_DIR := $(CURDIR)/bin/coverage
COVERED = $(if $(COVERAGE),$(COVERAGE) -exec 'env GOCOVERDIR=$(COVER_DIR)' \
	-args -test.gocoverdir=$(COVER_DIR))

# $(call steps,TARGETS) makes one target after the other. It prints the seconds of each, and adds
# them to bin/results/steps.tsv. With `|| exit`, bash also prints those of a step that has failed.
# Without the --jobs in MAKEFLAGS, make runs the prerequisites of a step one after the other.
steps = mkdir -p bin/results; for step in $(1); do \
	TIMEFORMAT="%0R	seconds	%P%% of a processor	$$step"; \
	{ time env MAKEFLAGS=--no-print-directory $(MAKE) $$step 2>&3 || exit; } \
	3>&2 2> >(tee -a bin/results/steps.tsv); done
# $(call all-steps,TARGETS) also makes the targets after one that has failed, so that a long run
# shows all failures.
all-steps = failed=; for each in $(1); do ($(call steps,$$each)) || failed+=" $$each"; done; \
	[ -z "$$failed" ] || { echo "these steps have failed:$$failed" >&2; exit 1; }

##@ Check a change
format: ## format the code, and fit comments and prose into 100 columns
	gofmt -w .
	$(TESTING) go test -vet=off ./tests/reflow -run Width -update

lint: deps-c check-format linters ## check the format, and run all linters, go vet included

# More of the short tests run in parallel, because those of package cluster mostly wait.
test: deps-test ## run the short tests of all packages (TEST=./fsm/... for some); no root
	@$(call steps,test-programs)
	@$(RUN_TESTS) -keep bin/tests test $(TEST) $(WITH) -short -parallel $(PACKAGES) $(COVERED)

## run what `.ci/run` runs: `make test`, a short form of every suite, the race
## detector, the linters and the demo (as root)
ci-short: export CI := true
ci-short: export GOFLAGS += $(QUICK)
ci-short:
	@rm -rf bin/results
	@$(call steps,deps test build demo cards module)
	@$(MAKE) --jobs 2 ci-suites ci-meanwhile
	@$(call steps,races)

## run every test in its long form and with the race detector, and test earlier
## releases, the packages, the FIPS build and the speed (as root)
ci: export CI := true
ci: export GOFLAGS += $(QUICK)
ci:
	@rm -rf bin/results
	@$(call steps,deps build demo cards module ci-long)

ci-long: export CI := true
ci-long: export TUMBLER_LONG := 1
ci-long:
	@$(call steps,deps test-programs race-program)
	@$(call all-steps,all-races-and-lint all-alone bench-short all-without-races demo-fips \
		test-fips test-fips-long test-without-cgo)

## show how many statements `make test` and the short forms of the suites run,
## real nodes included; fail below 80%, or below 70% in a large package (as root)
cover: export CI := true
cover: export GOFLAGS += $(QUICK)
cover:
	@rm -rf $(COVER_DIR); mkdir -p $(COVER_DIR)
	@product=$$(go list $(TAGS) ./... | cut -d/ -f1,2 | sort -u | grep -vx tumbler/tests | \
		sed 's,$$,/...,' | paste -sd,); \
	export COVERAGE="-cover -covermode=atomic -coverpkg=$$product"; $(call steps,deps test suites)
	@$(TESTING) bin/run cover bin/coverage

# The steps of these targets.

# The nodes of all tests run bin/tumbler-points, which has failpoints and smart cards.
test-programs:
	@$(TESTING) go build -o bin/run ./tests/run
	@$(TESTING) go build $(COVERAGE) -ldflags='-s -w' $(TAGS),failpoints \
		-o bin/tumbler-points ./cli/tumbler

race-program:
	@$(TESTING) go build $(RACE) -ldflags='-s -w' -o bin/tumbler-race ./cli/tumbler

all-races-and-lint:
	@$(MAKE) --jobs 2 ci-suites ci-meanwhile SUITES=all-races MEANWHILE='lint fips chaos-program'

ci-suites:
	@$(call steps,$(or $(SUITES),suites))

# These steps use the time in which the suites wait. With nice they make no node miss a timeout.
ci-meanwhile:
	@renice -n 19 -p $$$$ >/dev/null; $(call steps,$(or $(MEANWHILE),race-program lint))

# suites runs the tests that `make test` has left to .ci/run.
suites:
	@$(RUN_TESTS) -after test suites ./... $(WITH) $(COVERED)
	@$(TESTING) bin/run check test suites

races:
	@$(RUN_RACE_TESTS) -shared-data races ./... $(WITH) -short $(RACE)

all-races:
	@$(RUN_RACE_TESTS) all-races $(TEST) $(WITH) $(RACE)

all-alone:
	@$(RUN_TESTS) -after all-races -alone all-alone ./... $(WITH) -p 1

all-without-races:
	@$(RUN_TESTS) -after all-races all-without-races ./... $(WITH)
	@$(TESTING) bin/run check all-races all-alone all-without-races

# Other names of these steps, which scripts may use.
ci-tests: test demo
ci-lint: lint
test-computing: test
test-with-race-detector:
	@$(call steps,test-programs race-program all-races)

# Strict mode is for the program that go starts, and for its children, but not for go itself.
STRICT := -exec 'env GODEBUG=fips140=only'
STRICT_TEST = $(FIPS) go test -vet=off $(TAGS) -count=1 -timeout 60m $(STRICT)

demo-fips: fips
	@GODEBUG=fips140=only bin/tumbler-fips version | grep 'strict, with the Go Cryptographic Module'
	@$(TESTING) go run $(STRICT) $(DEMO) -binary bin/tumbler-fips

test-fips: deps-test
	$(STRICT_TEST) -run ^TestStrictMode \
		$$(grep -rl --include='*_test.go' '^func TestStrictMode' . | xargs dirname | sort -u)

test-fips-long: deps-test
	$(STRICT_TEST) -run ^Fuzz ./cryptounit/mechanism
	TUMBLER_LONG=1 $(STRICT_TEST) ./node/internal/sealing ./tests/upgrade

# The FIPS build has no cgo either, so this step reuses the packages that it has compiled.
test-without-cgo:
	$(FIPS) go test -vet=off $(TAGS) -count=1 -v -run WithoutCgo \
		$$(grep -rlx --include='*_test.go' '//go:build !cgo' . | xargs dirname | sort -u)

check-format:
	@unformatted=$$(gofmt -l .); \
	if [ -n "$$unformatted" ]; then \
		printf 'not in the format of gofmt:\n%s\n' "$$unformatted" >&2; exit 1; fi

# Tools are built with `go build` or `go run`. `go tool` ignores the build flags in GOFLAGS, so it
# would compile the standard library once more.
LINTER := -modfile=scripts/tools.mod github.com/golangci/golangci-lint/v2/cmd/golangci-lint

# The second run is for the files that replace C code in a release. With the profile it shares the
# compiled packages of `make build`. The third is for a program with dependencies of its own.
linters:
	$(TESTING) go build -ldflags='-s -w' -o bin/golangci-lint $(LINTER)
	$(TESTING) bin/golangci-lint run ./...
	$(RELEASE) GOFLAGS="$(GOFLAGS) -trimpath $(PGO:-pgo=%=-pgo=$(CURDIR)/%)" bin/golangci-lint run \
		$$(grep -rlx --include='*.go' '//go:build !cgo' . | xargs dirname | sort -u)
	cd tests/compatibility/testdata/apidiff; $(TESTING) $(CURDIR)/bin/golangci-lint run
