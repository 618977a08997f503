# The long checks and the benchmarks. README.md says what each proves, and how long it takes. The
# Makefile includes this file, so paths start at the root of the repository.

KILLS ?= 200
SEEDS ?= 10000
SEED ?= 1
FUZZTIME ?= 10s
BENCH ?= .
SEALING ?= on
ONLY ?=

##@ Test whole clusters (tests/README.md says more)
## run the long tests of whole clusters: rotations, operations, web pages in a
## browser, ceremonies, alerts and kills
test-system: deps-c deps-cards deps-alerts deps-web deps-network deps-s3
	@$(MAKE) test-with-race-detector TEST='$(SYSTEM_TESTS)'

test-clusters: deps-c deps-cards deps-alerts deps-network deps-s3 ## the same without the browser
	@$(MAKE) test-with-race-detector TEST='$(filter-out %/web,$(SYSTEM_TESTS))'

test-crashes: deps-c deps-cards ## only rotations of each kind, and with killed nodes
	@$(MAKE) test-with-race-detector TEST='$(addprefix tumbler/tests/,cluster kills rotationmodes)'

test-web: deps-c deps-cards deps-web deps-s3 ## only the web pages in a browser
	@$(MAKE) test-with-race-detector TEST=tumbler/tests/web

## test the command line: the prompts of a ceremony, every `tumbler tke` command,
## and the commands of docs/administer/ceremonies.md
e2e:
	CGO_ENABLED=0 go test $(TAGS) -count 1 -timeout 20m -v ./tests/e2e

## rotate the master key in every way: recovery units, key parts in files, and smart
## cards (KEYS=10000)
rotation-modes: deps-c deps-cards
	CGO_ENABLED=1 go test $(TAGS) -count 1 -timeout 30m -v ./tests/rotationmodes -keys $(KEYS)

## test the alert rules: cause each trouble in a cluster that Prometheus watches,
## one at a time (as root)
alerts: deps-alerts
	CGO_ENABLED=0 go test $(TAGS) -count 1 -timeout 20m -v ./tests/alerts -one-by-one

## keep keys in four kinds of keystores, while the master key is rotated, nodes are
## killed, and a keystore is away
story: deps-c deps-cards deps-network cards
	$(WITH_CARDS) TUMBLER_BINARY=$(CURDIR)/bin/tumbler-cards \
		go test $(TAGS) -vet=off -count 1 -timeout 20m -v ./tests/orchestrator

## create, rotate and deactivate 200 managed keys in an imitation of AWS KMS that
## lags by up to ten seconds, and has the published quotas
aws-keys:
	CGO_ENABLED=0 go test $(TAGS) -count 1 -timeout 30m -v ./orchestrator \
		-run ManyKeysInAWS -aws-keys 200 -aws-lag 10s

## call a cluster with the published clients and as real programs do, also during a
## rotation in which a node is killed (ONLY=quiet/go-client for some)
conformance: deps-c deps-cards deps-conformance
	@$(WITH_CARDS) go build -ldflags='-s -w' $(TAGS),failpoints \
		-o bin/tumbler-cards-points ./cli/tumbler
	@$(RELEASE) TUMBLER_BINARY=$(CURDIR)/bin/tumbler-cards-points \
		PATH="$$PATH:$(CURDIR)/bin/kubernetes/bin" go test -C tests/conformance \
		$(TAGS) -vet=off -count 1 -timeout 20m -run 'Conformance/$(ONLY)'

## send the same requests to a real Vault and to a cluster, compare their speed, and run Vault's
## clients, also during a rotation in which a node is killed (ONLY=requests for a part). It also moves
## MOVED=60 keys from Vault
peers: deps-peers
	@$(RELEASE) go build -ldflags='-s -w' $(TAGS),failpoints -o bin/tumbler-points ./cli/tumbler
	@$(RELEASE) TUMBLER_BINARY=$(CURDIR)/bin/tumbler-points CI=true \
		PATH="$(CURDIR)/bin/peers/bin:$$PATH" go test -C tests/peers \
		$(TAGS) -vet=off -count 1 -timeout 20m -v -run 'Peers/$(ONLY)' $(MOVED:%=-moved %)

## run and replay clients of KMIP, also during rotations in which the leader is killed, and
## measure Get and Locate (ONLY=quiet/rook, online, get or locate for a part; OBJECTS=100000)
kmip: deps-kmip
	@$(RELEASE) go build -ldflags='-s -w' $(TAGS),failpoints -o bin/tumbler-points ./cli/tumbler
	@$(RELEASE) TUMBLER_BINARY=$(CURDIR)/bin/tumbler-points CI=true go test -C tests/kmip \
		$(TAGS) -vet=off -count 1 -timeout 30m -v -run 'KMIP/$(ONLY)' $(OBJECTS:%=-objects %)

PKCS11_TEST = $(WITH_CARDS) TUMBLER_BINARY=$(CURDIR)/bin/tumbler-cards-points \
	go test -C tests/pkcs11 $(TAGS) -vet=off -count 1 -timeout 20m -v -run 'PKCS11/$(ONLY)'
## run real programs with the PKCS #11 module and GREP11, also during rotations in
## which nodes are killed (ONLY=quiet/nginx, modern, old or old/quiet for some)
pkcs11: deps-c deps-cards deps-pkcs11 deps-releases module
	@$(WITH_CARDS) go build -ldflags='-s -w' $(TAGS),failpoints \
		-o bin/tumbler-cards-points ./cli/tumbler
	@$(if $(filter old old/%,$(ONLY)),,$(PKCS11_TEST))
	@$(PKCS11_TEST) -old-module

test-openbao: ## seal a cluster's unit files with a real OpenBao (OPENBAO=PATH of the program bao)
	CGO_ENABLED=0 go test $(TAGS) -count 1 -v -run '^TestOpenBaoSealsTheUnitFiles$$' \
		./tests/operations -openbao '$(OPENBAO)'

## take pictures of every web page in each of its states (bin/pictures/index.html),
## and those in the documents
screenshots: deps-web
	rm -rf bin/pictures
	CGO_ENABLED=0 go test $(TAGS) -count 1 -v ./tests/web -args -pictures $(CURDIR)/bin/pictures
	cp bin/pictures/overview-rotating-1440-light.png docs/pictures/rotation.png
	cp bin/pictures/application-3-Commit-1440-light.png docs/pictures/trusted-key-entry.png

##@ Test releases and packages
## build earlier releases from Git: compare their interface with this one, and run
## both in one cluster. Also use the saved data of every release
test-releases: deps-c deps-releases module
	$(RELEASE) go test $(TAGS) -vet=off -count 1 -p 1 -timeout 30m -run 'Release|Commit|Upgrade' \
		./tests/compatibility ./tests/tworeleases ./tests/upgrade -args -releases

## have the newest release in tests/release write its data for tests/upgrade, once
keep: deps-c deps-releases
	$(RELEASE) go test $(TAGS) -vet=off -count 1 -timeout 30m -v \
		-run '^TestFreezeTheNewestRelease$$' ./tests/upgrade -args -keep

## clone the last commit, install it, delete the clone, and rotate a master key;
## import the Go client from Git
test-install: deps-c deps-install
	$(RELEASE) go test $(TAGS) -vet=off -count 1 -timeout 20m -v -run "Source|Module" \
		./tests/install -args -source

## install the package on bare Debian machines with systemd, set up a cluster and
## use it; run the container image (as root)
test-package: deps-c deps-network deps-package deb
	trap 'scripts/machines.sh down test-package' EXIT; \
	$(RELEASE) go test $(TAGS) -vet=off -count 1 -timeout 20m -v -run "Package|Image" \
		./tests/install -args -deb $(CURDIR)/bin/tumbler_*.deb -version $(VERSION)

##@ Look for lost keys
test-kills: ## kill nodes in every state of a rotation, and at each step of a restore
	CGO_ENABLED=0 go test $(TAGS) -count 1 -timeout 60m -v ./tests/kills -every
	CGO_ENABLED=0 go test $(TAGS) -count 1 -timeout 20m \
		-run '^TestARestoreIsKilledAtEachOfItsSteps$$' ./tests/operations -every

## destroy all disks of a cluster with 100,000 keys under load, and restore it from
## a bucket
test-total-loss: deps-s3
	$(RELEASE) go test $(TAGS) -vet=off -count 1 -timeout 60m -v -run '^TestAllDisksAreLost$$' \
		./tests/operations -lost-keys 100000

## inject faults into a cluster in use until KILLS=200 nodes were killed (as root;
## SEED=1; ONLY=kill for one kind of fault)
chaos: deps-network deps-chaos
	@$(RELEASE) go build $(TAGS),failpoints $(PGO) -o bin/tumbler-points ./cli/tumbler
	@$(RELEASE) go build $(TAGS) -o bin/chaos ./tests/chaos
	@bin/chaos -kills $(KILLS) -seed $(SEED) -only "$(ONLY)" $(CHAOS_FLAGS)

## the same, while the nodes send their audit logs to an rsyslog that is stopped and
## killed too; verify its copy
chaos-audit: CHAOS_FLAGS = -rsyslog
chaos-audit: deps-syslog chaos

## rotate the master keys of SEEDS=10000 simulated clusters with faults, from SEED=1
## on, and read in a fifth as many; the last line is JSON
sim:
	@CGO_ENABLED=0 go build $(TAGS) -o bin/sim ./tests/sim
	@CGO_ENABLED=0 go test $(TAGS) -count=1 -timeout=0 -v -run Linearizable ./tests/readsim \
		-worlds $$(($(SEEDS) / 5 + 1)) -seed $(SEED)
	@CGO_ENABLED=0 go test $(TAGS) -count=1 -timeout=0 -run OwnKeys ./tests/sim \
		-own-key-seeds $$(($(SEEDS) / 20 + 1))
	@CGO_ENABLED=0 go test $(TAGS) -count=1 -timeout=0 \
		-run '(Retirement|KeyParts|Cleanup)WithFaults' ./tests/sim \
		-retirement-seeds $$(($(SEEDS) / 50 + 1)) -cleanup-seeds $$(($(SEEDS) / 100 + 1))
	@bin/sim -seeds $(SEEDS) -seed $(SEED)

## check every state of the Promela model of a rotation, and compare the model with
## the code
model: deps-c deps-model
	@go test $(TAGS) -count 1 -timeout 30m -v ./tests/model -whole
	@go test $(TAGS) -count 1 -timeout 30m -v -run '^TestModel' ./tests/sim -whole

## plant bugs one by one, and check that a test catches each (ONLY=regexp for some)
mutants: deps-test
	@$(RELEASE) go run $(TAGS) ./tests/mutants -only '$(ONLY)'

##@ Look for weaknesses
attack: build ## attack a cluster, and print a line for each attempt (ONLY=regexp for some)
	@$(RELEASE) go build $(TAGS) -o bin/attack ./tests/attack
	@bin/attack -only '$(ONLY)'

## search the files, connections and memory of a cluster for keys (as root; with
## SEALING=off nothing is encrypted, so it must fail)
leak-test: deps-c deps-cards build cards
	@$(RELEASE) go test $(TAGS) -vet=off -count=1 -timeout 10m -v ./tests/leak \
		-run '^TestNoKeyIsFound$$' -args -sealing=$(SEALING) \
		-released=$(CURDIR)/bin/tumbler -cards=$(CURDIR)/bin/tumbler-cards

leak-proof: ## check that leak-test finds keys everywhere if nothing is encrypted (as root)
	@bash scripts/leak-proof.sh

fuzz: ## run every fuzz test for FUZZTIME=10s each
	@bash scripts/fuzz.sh $(FUZZTIME)

##@ Measure
OTHER := $(BESIDE:%=bin/tumbler-at-$(if $(BESIDE),$(shell git rev-parse --short=8 $(BESIDE))))
bench: KEYS = 1000000
## measure a rotation, and its pipeline without a cluster (KEYS=1000000). BESIDE=9ec2e77b
## measures in turns with that commit (ONLY=rotation,create for some parts; VAULT=PATH)
bench: build $(OTHER)
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	bin/bench -keys $(KEYS) $(OTHER:%=-beside %) $(if $(ONLY),-only $(ONLY)) \
		$(VAULT:%=-raft-vault %) $(BENCH_FLAGS)

bench-short: ## fail if this program is slower by a quarter than the first release
	@$(MAKE) bench BESIDE=9ec2e77b KEYS=100000 ONLY=rotation,create,wrap \
		BENCH_FLAGS='-turns 3 -duration 1s -at-least 0.75'

bench-large: ## fail if ten million keys rotate at less than 0.85 of the rate of one million
	@$(MAKE) bench KEYS=10000000 ONLY=rotation \
		BENCH_FLAGS='-beside bin/tumbler -beside-keys 1000000 -at-least 0.85'

# A commit is built by its own Makefile, without the variables of this one.
bin/tumbler-at-%:
	source=$$(mktemp -d); trap 'rm -rf "$$source"' EXIT; \
	git archive $* | tar -x -C "$$source"; \
	env MAKEFLAGS= make -C "$$source" VERSION=$* build; \
	install -D "$$source/bin/tumbler" $@

bench-calls: KEYS = 300000
## measure wrap, unwrap and create beside a trivial handler, quiet and in rotations
## of KEYS=300000 (READS=quorum: without leases; OPENBAO=PATH)
bench-calls: build
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	bin/bench -calls -keys $(KEYS) -reads '$(READS)' -openbao '$(OPENBAO)'

## measure a sync of KEYS=10000 managed keys in three keystores after an outage, and
## a rotation of their master key
bench-vault: build
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	bin/bench -vault -keys $(KEYS)

## measure signatures through the PKCS #11 module beside SoftHSM2 and crypto/rsa,
## and GREP11 beside a gRPC echo
bench-crypto: deps-c deps-cards build module
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	gcc -O2 -Wall -Werror -o bin/signers tests/bench/testdata/signers.c
	bin/bench -crypto $(CURDIR)/bin/libtumbler-pkcs11.so

micro: ## run the Go benchmarks (BENCH=regexp for some)
	go test $(TAGS) -run '^$$' -bench '$(BENCH)' -benchmem ./...
