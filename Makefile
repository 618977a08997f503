# The commands that developers and CI run. `make help` lists them.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
MAKEFLAGS += --no-print-directory

export PREFIX ?= /usr/local
export DESTDIR ?=
# Smart cards and the PKCS #11 module need a C compiler. `make install CARDS=` leaves them out.
CARDS ?= $(if $(shell command -v gcc),yes)
KEYS ?= 10000
bench: KEYS = 1000000
bench-calls: KEYS = 300000
KILLS ?= 200
SEEDS ?= 10000
SEED ?= 1
FUZZTIME ?= 10s
BENCH ?= .
SEALING ?= on
ONLY ?=
# The packages with the longest tests are first, so that they start first. Those that mostly wait alternate with those that mostly compute.
SYSTEM_TESTS := $(addprefix tumbler/tests/,operations web e2e cluster alerts kills rotationmodes)
TEST ?= $(filter-out $(SYSTEM_TESTS),$(shell go list ./cluster ./cli ./fsm ./tests/upgrade ./rewrap ./api/rest ./orchestrator ./tests/format0 ./...))
# These packages are tested without the race detector. It would find nothing, and make the tests ten times slower: a simulated cluster runs in one goroutine,
# the model in another program, and the last three only read the source. The code that readsim runs meets the race detector in the tests of cluster.
WITHOUT_RACE_DETECTOR := $(addprefix tumbler/tests/,sim readsim model mutants compatibility formats)

# The race detector does not check these packages of pure arithmetic. No goroutines share their data, and the tests would be several times slower.
ARITHMETIC := $(addprefix crypto/internal/fips140/,nistec/... edwards25519/... bigmod mlkem) golang.org/x/crypto/scrypt
# -race also checks each conversion of a pointer. In these packages of others, that alone takes a tenth of the time of some tests. Races in them are still found.
REFLECTION := reflect internal/abi encoding/json github.com/fxamacker/cbor/v2
RACE := -race $(ARITHMETIC:%=-gcflags=%=-race=false) $(REFLECTION:%=-gcflags=%=-d=checkptr=0)

# How many packages are tested at the same time. It is one more than the processors, because tests with clusters mostly wait.
PACKAGES ?= $(shell echo $$(($$(getconf _NPROCESSORS_ONLN) + 1)))

# With hashicorpmetrics, raft and memberlist report to one metrics module instead of two.
# With pebblegozstd, builds that link C use the same zstd as a release. The one in C takes long to compile.
TAGS := -tags hashicorpmetrics,pebblegozstd

# Go does not write the Git revision into programs, so that those of the tests depend only on the source files.
export GOFLAGS ?= -buildvcs=false
# By default a program with the race detector waits for a second before it ends. This setting removes the wait.
export GORACE ?= atexit_sleep_ms=0

# A released program links no C code, and erases the memory in which it used keys (runtime/secret). Only support for smart cards needs C: see the target cards.
# Lint, demo and the tests without the race detector use the same settings as a release, so that they share its compiled packages.
RELEASE := CGO_ENABLED=0 GOEXPERIMENT=runtimesecret GOFLAGS="$(GOFLAGS) -trimpath"
WITH_CARDS := CGO_ENABLED=1 GOEXPERIMENT=runtimesecret GOFLAGS="$(GOFLAGS) -trimpath"
# Tools are built with `go build` or `go run`. `go tool` ignores the build flags in GOFLAGS, so it would compile the standard library once more.
NFPM := -modfile=scripts/nfpm.mod github.com/goreleaser/nfpm/v2/cmd/nfpm
LINTER := -modfile=scripts/tools.mod github.com/golangci/golangci-lint/v2/cmd/golangci-lint
# The linker writes the version into the program, so a new commit changes no compiled package. `make build VERSION=0.2.0` chooses another version.
VERSION := $(shell bash scripts/version.sh)
SET_VERSION = -ldflags="-X tumbler/node.Version=$(VERSION)"
# The program that builds container images: podman, buildah or docker.
CONTAINERS ?= podman

.DEFAULT_GOAL := help
.PHONY: $(shell sed -n 's/^\([a-z0-9-]*\):.*/\1/p' Makefile)

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  %-15s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

deps: ## install the system packages that all targets need (as root), or list the missing ones
	@bash scripts/deps.sh

# deps-GROUP installs only one group of scripts/deps.sh.
deps-%:
	@bash scripts/deps.sh $*

build: ## build bin/tumbler
	$(RELEASE) go build $(TAGS) $(SET_VERSION) -o bin/tumbler ./cli/tumbler

cards: ## build bin/tumbler-cards, which also supports smart cards (links C)
	$(WITH_CARDS) go build $(TAGS) $(SET_VERSION) -o bin/tumbler-cards ./cli/tumbler

module: ## build the PKCS #11 module bin/libtumbler-pkcs11.so (needs gcc)
	$(WITH_CARDS) go build -buildmode=c-shared -ldflags='-s -w' -o bin/pkcs11-backend.so ./pkcs11/backend
	gcc -O2 -Wall -Wextra -Werror -shared -fPIC -fvisibility=hidden -Wl,-Bsymbolic,-z,nodelete,-z,relro,-z,now -DBACKEND='"bin/pkcs11-backend.so"' \
		-o bin/libtumbler-pkcs11.so.new pkcs11/front/front.c
	mv bin/libtumbler-pkcs11.so.new bin/libtumbler-pkcs11.so

generate: ## write the generated Go files again (needs protoc)
	go generate ./cryptoki ./api/grep11/wire

# bin/share has the layout of PREFIX/share.
share: build
	@rm -rf bin/share
	@umask 022; cd bin; mkdir -p share/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d,doc/tumbler}; \
	./tumbler completion bash >share/bash-completion/completions/tumbler; \
	./tumbler completion zsh >share/zsh/site-functions/_tumbler; \
	./tumbler completion fish >share/fish/vendor_completions.d/tumbler.fish; \
	./tumbler manual share/man/man1 >/dev/null; gzip -9n share/man/man1/*; \
	cp -R ../*.md ../LICENSE ../docs ../configs share/doc/tumbler; chmod -R u=rwX,go=rX share

all: share $(if $(CARDS),cards module) ## build all that `make install` installs

# With sudo, or without Go, install takes what `make all` has built. Files of root in bin/ would stop the user's next build.
install: $(if $(SUDO_USER),,$(if $(shell command -v go),all)) ## install programs, manual pages and completions in PREFIX=/usr/local (and below DESTDIR)
	@CARDS=$(CARDS) bash scripts/install.sh install

uninstall: ## remove what `make install` has put into PREFIX
	@bash scripts/install.sh uninstall

# nfpm turns the - of a version into ~, which sorts before the release.
deb: share cards module ## build the Debian packages tumbler, tumbler-cards and tumbler-pkcs11 in bin/
	rm -f bin/tumbler*.deb
	for config in packaging/nfpm*.yaml; do \
		VERSION=$(VERSION) PACKAGE_VERSION=$$(sed 's/-/~/' <<<$(VERSION)) ARCH=$$(go env GOARCH) $(RELEASE) go run $(NFPM) package --config $$config --packager deb --target bin; done

image: build ## build the container image tumbler (CONTAINERS=docker for another builder than podman)
	rm -rf bin/image
	mkdir -p bin/image/empty
	cp bin/tumbler LICENSE bin/image
	$(CONTAINERS) build --file packaging/Containerfile --build-arg VERSION=$(VERSION) --tag tumbler bin/image

test: deps-test ## run the tests with the race detector; needs no root (TEST=./fsm/... for some)
	@$(MAKE) --jobs 2 --keep-going test-computing test-with-race-detector
	@bash scripts/deps.sh test # says again which tests were skipped

test-system: deps-c deps-cards deps-alerts deps-web deps-network deps-s3 ## run the long tests of whole clusters: rotations, operations, web pages in a browser, ceremonies, alerts and kills
	@$(MAKE) test-with-race-detector TEST='$(SYSTEM_TESTS)'

# -vet=off, because `make lint` runs go vet. The timeout is long because the machine may be busy with other programs.
GO_TEST := go test -vet=off $(TAGS) -timeout 60m

# These tests only compute, so they can use the time in which the others wait. With nice they do not make the others miss a timeout.
test-computing:
	@packages=$$(go list $(TAGS) $(TEST)); \
	packages=$$(grep -xF $(WITHOUT_RACE_DETECTOR:%=-e %) <<<"$$packages" || true); \
	[ -z "$$packages" ] || $(RELEASE) nice -n 19 $(GO_TEST) $$packages

test-with-race-detector:
	CGO_ENABLED=1 go build $(RACE) -ldflags='-s -w' $(TAGS),failpoints -o bin/tumbler-race ./cli/tumbler
	$(RELEASE) go build -ldflags='-s -w' $(TAGS),failpoints -o bin/tumbler-points ./cli/tumbler
	@packages=$$(go list $(TAGS) $(TEST)); \
	packages=$$(grep -vxF $(WITHOUT_RACE_DETECTOR:%=-e %) <<<"$$packages" || true); \
	failed=0; \
	! grep -qx tumbler/cluster <<<"$$packages" || $(RELEASE) $(GO_TEST) -run 'Move|Address' ./cluster || failed=1; \
	[ -z "$$packages" ] || \
		CGO_ENABLED=1 TUMBLER_BINARY=$(CURDIR)/bin/tumbler-race TUMBLER_BINARY_WITHOUT_RACE_DETECTOR=$(CURDIR)/bin/tumbler-points \
		$(GO_TEST) $(RACE) -p $(PACKAGES) $$packages || failed=1; \
	exit $$failed

test-releases: deps-c deps-releases module ## build earlier releases from Git: compare their interface with this one, and run both in one cluster
	$(RELEASE) go test $(TAGS) -vet=off -count 1 -p 1 -timeout 30m -run 'Release|Commit|Upgrade' ./tests/compatibility ./tests/tworeleases -args -releases

test-install: deps-c deps-install ## clone the last commit, install it, delete the clone, and rotate a master key; import the Go client from Git
	$(RELEASE) go test $(TAGS) -vet=off -count 1 -timeout 20m -v -run "Source|Module" ./tests/install -args -source

test-package: deps-c deps-network deps-package deb ## install the package on bare Debian machines with systemd, set up a cluster and use it; run the container image (as root)
	trap 'scripts/machines.sh down test-package' EXIT; \
	$(RELEASE) go test $(TAGS) -vet=off -count 1 -timeout 20m -v -run "Package|Image" ./tests/install -args -deb $(CURDIR)/bin/tumbler_*.deb -version $(VERSION)

test-kills: ## kill nodes in every state of a rotation, and at each step of a restore
	CGO_ENABLED=0 go test $(TAGS) -count 1 -timeout 60m -v ./tests/kills -every
	CGO_ENABLED=0 go test $(TAGS) -count 1 -timeout 20m -run '^TestARestoreIsKilledAtEachOfItsSteps$$' ./tests/operations -every

test-total-loss: deps-s3 ## destroy all disks of a cluster with 100,000 keys under load, and restore it from a bucket
	$(RELEASE) go test $(TAGS) -vet=off -count 1 -timeout 60m -v -run '^TestAllDisksAreLost$$' ./tests/operations -lost-keys 100000

test-openbao: ## seal the unit files of a cluster with a real OpenBao (OPENBAO=PATH of the program bao)
	CGO_ENABLED=0 go test $(TAGS) -count 1 -v -run '^TestOpenBaoSealsTheUnitFiles$$' ./tests/operations -openbao '$(OPENBAO)'

e2e: ## test the command line: the prompts of a ceremony, every `tumbler tke` command, and the commands of docs/administer/ceremonies.md
	CGO_ENABLED=0 go test $(TAGS) -count 1 -timeout 20m -v ./tests/e2e

conformance: deps-c deps-cards deps-conformance ## call a cluster with the published clients and as real programs do, also during a rotation in which a node is killed (ONLY=quiet/go-client for some)
	@$(WITH_CARDS) go build -ldflags='-s -w' $(TAGS),failpoints -o bin/tumbler-cards-points ./cli/tumbler
	@$(RELEASE) TUMBLER_BINARY=$(CURDIR)/bin/tumbler-cards-points go test -C tests/conformance $(TAGS) -vet=off -count 1 -timeout 20m -run 'Conformance/$(ONLY)'

pkcs11: deps-c deps-cards deps-pkcs11 module ## run real programs with the PKCS #11 module and GREP11, also during rotations in which nodes are killed (ONLY=quiet/nginx for some)
	@$(WITH_CARDS) go build -ldflags='-s -w' $(TAGS),failpoints -o bin/tumbler-cards-points ./cli/tumbler
	@$(WITH_CARDS) TUMBLER_BINARY=$(CURDIR)/bin/tumbler-cards-points go test -C tests/pkcs11 $(TAGS) -vet=off -count 1 -timeout 20m -v -run 'PKCS11/$(ONLY)'

story: deps-c deps-cards deps-network cards ## keep keys in four kinds of keystores, while the master key is rotated, nodes are killed, and a keystore is away
	$(WITH_CARDS) TUMBLER_BINARY=$(CURDIR)/bin/tumbler-cards go test $(TAGS) -vet=off -count 1 -timeout 20m -v ./tests/orchestrator

rotation-modes: deps-c deps-cards ## rotate the master key in every way (recovery units, key parts in files, smart cards), with KEYS=10000
	CGO_ENABLED=1 go test $(TAGS) -count 1 -timeout 30m -v ./tests/rotationmodes -keys $(KEYS)

alerts: deps-alerts ## test the alert rules: cause each trouble in a cluster that Prometheus watches, one at a time (as root)
	CGO_ENABLED=0 go test $(TAGS) -count 1 -timeout 20m -v ./tests/alerts -one-by-one

keep: deps-c deps-releases ## have the newest release in tests/release write its data for tests/upgrade, once
	$(RELEASE) go test $(TAGS) -vet=off -count 1 -timeout 30m -v -run '^TestFreezeTheNewestRelease$$' ./tests/upgrade -args -keep

screenshots: deps-web ## take pictures of every web page in each of its states (bin/pictures/index.html), and those in the documents
	rm -rf bin/pictures
	CGO_ENABLED=0 go test $(TAGS) -count 1 -v ./tests/web -args -pictures $(CURDIR)/bin/pictures
	cp bin/pictures/overview-rotating-1440-light.png docs/pictures/rotation.png
	cp bin/pictures/application-3-Commit-1440-light.png docs/pictures/trusted-key-entry.png

lint: deps-c check-format linters ## check the format with gofmt, and run all linters, go vet included

check-format:
	@unformatted=$$(gofmt -l .); \
	if [ -n "$$unformatted" ]; then printf 'not in the format of gofmt:\n%s\n' "$$unformatted" >&2; exit 1; fi

linters:
	$(RELEASE) go build -ldflags='-s -w' -o bin/golangci-lint $(LINTER)
	$(RELEASE) bin/golangci-lint run ./...
	$(WITH_CARDS) bin/golangci-lint run ./cli/... ./keystore/... ./orchestrator/... ./pkcs11/... ./tests/orchestrator/... ./tests/pkcs11/... ./tests/rotationmodes/... ./tests/fixtures/softhsm/...

demo: build ## start a cluster of five nodes, and rotate its master key (KEYS=10000)
	@$(RELEASE) go run $(TAGS) ./tests/demo -keys $(KEYS) $(TUMBLER_DEV_PORT:%=-base-port %)

model: deps-c deps-model ## check every state of the Promela model of a rotation, and compare the model with the code
	@go test $(TAGS) -count 1 -timeout 30m -v ./tests/model -whole
	@go test $(TAGS) -count 1 -timeout 30m -v -run '^TestModel' ./tests/sim -whole

sim: ## rotate the master keys of SEEDS=10000 simulated clusters with faults, from SEED=1 on, and read in a fifth as many; the last line is JSON
	@CGO_ENABLED=0 go build $(TAGS) -o bin/sim ./tests/sim
	@CGO_ENABLED=0 go test $(TAGS) -count=1 -timeout=0 -v -run Linearizable ./tests/readsim -worlds $$(($(SEEDS) / 5 + 1)) -seed $(SEED)
	@CGO_ENABLED=0 go test $(TAGS) -count=1 -timeout=0 -run OwnKeys ./tests/sim -own-key-seeds $$(($(SEEDS) / 20 + 1))
	@CGO_ENABLED=0 go test $(TAGS) -count=1 -timeout=0 -run '(Retirement|KeyParts|Cleanup)WithFaults' ./tests/sim \
		-retirement-seeds $$(($(SEEDS) / 50 + 1)) -cleanup-seeds $$(($(SEEDS) / 100 + 1))
	@bin/sim -seeds $(SEEDS) -seed $(SEED)

mutants: deps-test ## plant bugs, one at a time, and check that a test catches each (ONLY=regexp for some)
	@$(RELEASE) go run $(TAGS) ./tests/mutants -only '$(ONLY)'

chaos: deps-network deps-chaos ## inject faults into a cluster in use until KILLS=200 nodes were killed (as root; SEED=1; ONLY=kill for one kind of fault)
	@$(RELEASE) go build $(TAGS),failpoints -o bin/tumbler-points ./cli/tumbler
	@$(RELEASE) go build $(TAGS) -o bin/chaos ./tests/chaos
	@bin/chaos -kills $(KILLS) -seed $(SEED) -only "$(ONLY)"

attack: build ## attack a cluster, and print a line for each attempt (ONLY=regexp for some)
	@$(RELEASE) go build $(TAGS) -o bin/attack ./tests/attack
	@bin/attack -only '$(ONLY)'

leak-test: deps-c deps-cards build cards ## search the files, connections and memory of a cluster for keys (with SEALING=off nothing is encrypted, so it must fail)
	@$(RELEASE) go test $(TAGS) -vet=off -count=1 -timeout 10m -v ./tests/leak -run '^TestNoKeyIsFound$$' \
		-args -sealing=$(SEALING) -released=$(CURDIR)/bin/tumbler -cards=$(CURDIR)/bin/tumbler-cards

leak-proof: ## check that leak-test finds keys everywhere if nothing is encrypted
	@bash scripts/leak-proof.sh

up: build ## start a cluster on this machine
	@bin/tumbler dev up

down: ## stop the cluster of `make up`
	@bin/tumbler dev down

fuzz: ## run every fuzz test for FUZZTIME=10s each
	@bash scripts/fuzz.sh $(FUZZTIME)

bench: build ## measure the speed of a rotation, and of its pipeline without a cluster (KEYS=1000000)
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	bin/bench -keys $(KEYS)

bench-calls: build ## measure wrap, unwrap and create beside a trivial handler, quiet and in rotations of KEYS=300000 (READS=quorum: without leases; OPENBAO=PATH)
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	bin/bench -calls -keys $(KEYS) -reads '$(READS)' -openbao '$(OPENBAO)'

bench-vault: build ## measure a sync of KEYS=10000 managed keys in three keystores after an outage, and a rotation of their master key
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	bin/bench -vault -keys $(KEYS)

bench-crypto: deps-c deps-cards build module ## measure signatures through the PKCS #11 module beside SoftHSM2 and crypto/rsa, and GREP11 beside a gRPC echo
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	gcc -O2 -Wall -Werror -o bin/signers tests/bench/testdata/signers.c
	bin/bench -crypto $(CURDIR)/bin/libtumbler-pkcs11.so

micro: ## run the Go benchmarks (BENCH=regexp for some)
	go test $(TAGS) -run '^$$' -bench '$(BENCH)' -benchmem ./...

ci: deps ## run all checks that a change must pass
	@$(MAKE) --jobs 2 ci-tests ci-lint
	@$(MAKE) bench KEYS=20000

# Without the --jobs in MAKEFLAGS, make runs these targets one after the other.
IN_ORDER = env MAKEFLAGS=--no-print-directory $(MAKE)

ci-tests:
	@$(IN_ORDER) test test-system test-releases test-install test-package demo story conformance pkcs11 leak-test leak-proof attack
	@$(IN_ORDER) chaos KILLS=10
	@$(RELEASE) go run $(TAGS) ./tests/mutants -short

# The linters use the time in which clusters wait.
ci-lint:
	@nice -n 19 $(IN_ORDER) lint
