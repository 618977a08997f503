# The long checks and the benchmarks. README.md says what each proves. The Makefile includes this
# file, so paths start at the root of the repository.

KILLS ?= 200
SEEDS ?= 10000
SEED ?= 1
FUZZTIME ?= 10s
BENCH ?= .
SITES ?= 3
SEALING ?= on
ONLY ?=

# $(LONG) PACKAGES FLAGS runs tests in their long form, one package at a time, and prints what they
# log. It needs test-programs.
LONG = $(TESTING) TUMBLER_LONG=1 TUMBLER_BINARY=$(CURDIR)/bin/tumbler-points \
	go test -vet=off -count=1 -timeout 90m -p 1 -v

##@ Run long checks
## run tests in their long form (TEST=./tests/kmip for one suite; ONLY=regexp for
## some of its tests)
long: deps test-programs
	$(LONG) $(TEST) -run '$(ONLY)'

## inject faults into a cluster in use until KILLS=200 nodes were killed (as root;
## SEED=1; ONLY=kill for one kind of fault; SITES=0 for nodes without sites)
chaos: deps-chaos chaos-command chaos-program
	@bin/chaos -binary bin/tumbler-chaos -kills $(KILLS) -seed $(SEED) -only "$(ONLY)" \
		-sites $(SITES) $(CHAOS_FLAGS)

chaos-command: deps-network
	@$(TESTING) go build -o bin/chaos ./tests/chaos

# test-sites destroys and cuts off each site in each state of a rotation. ROUND_TRIPS=80ms and
# CHAOS_FLAGS='-states none,activating' select some. It starts several clusters, because the checks
# take longer with each key.
test-sites: ROUND_TRIPS = 2ms 30ms 80ms
test-sites: chaos-command chaos-program
	@for trip in $(ROUND_TRIPS); do for sites in '3 -at '{a,b,c} 2; do \
		for faults in required,cut preferred,destroy; do \
			bin/chaos -binary bin/tumbler-chaos -seed $(SEED) -round-trips $$trip -sites $$sites \
				-site-faults $$faults $(CHAOS_FLAGS); \
	done; done; done

# This program is built like a release, without C code, but has failpoints.
chaos-program:
	@$(RELEASE) go build $(TAGS),failpoints $(PGO) -o bin/tumbler-chaos ./cli/tumbler

chaos-audit: CHAOS_FLAGS = -rsyslog
chaos-audit: deps-syslog chaos

## rotate the master keys of SEEDS=10000 simulated clusters with faults, from SEED=1
## on, and read in a fifth as many; the last line is JSON
sim:
	@$(TESTING) go build -o bin/sim ./tests/sim
	@$(TESTING) bin/sim -storm -seed $$((1000000000 + $(SEED))) -seeds $$(($(SEEDS) / 20 + 1)) # two sites
	@$(TESTING) go test -count=1 -timeout=0 -v -run Linearizable ./tests/readsim \
		-worlds $$(($(SEEDS) / 5 + 1)) -seed $(SEED)
	@$(TESTING) go test -count=1 -timeout=0 -run OwnKeys ./tests/sim \
		-own-key-seeds $$(($(SEEDS) / 20 + 1))
	@$(TESTING) go test -count=1 -timeout=0 \
		-run '(Retirement|KeyParts|Cleanup)WithFaults' ./tests/sim \
		-retirement-seeds $$(($(SEEDS) / 50 + 1)) -cleanup-seeds $$(($(SEEDS) / 100 + 1))
	@bin/sim -seeds $(SEEDS) -seed $(SEED)

model: deps-c deps-model test-programs
	@$(LONG) ./tests/model
	@$(LONG) ./tests/sim -run '^TestModel'

mutants: deps-test ## plant bugs one by one, and check that a test catches each (ONLY=regexp for some)
	@$(TESTING) go run ./tests/mutants -only '$(ONLY)'

attack: build ## attack a cluster, and print a line for each attempt (ONLY=regexp for some)
	@$(TESTING) go build -o bin/attack ./tests/attack
	@bin/attack -only '$(ONLY)'

fuzz: ## run every fuzz test for FUZZTIME=10s each
	@bash scripts/fuzz.sh $(FUZZTIME)

# The long forms of single suites. Each installs only what its suite needs.

test-crashes: deps-c deps-cards test-programs
	$(LONG) ./tests/cluster ./tests/kills ./tests/rotationmodes

test-clusters: test-crashes deps-alerts deps-balancer deps-network deps-s3
	$(LONG) ./tests/operations ./tests/e2e ./tests/alerts

test-web: deps-c deps-cards deps-web deps-s3 test-programs
	$(LONG) ./tests/web

test-system: test-clusters test-web

test-kills: test-programs
	$(LONG) ./tests/kills
	$(LONG) ./tests/operations -run '^TestARestoreIsKilledAtEachOfItsSteps$$'

test-total-loss: deps-s3 test-programs
	$(LONG) ./tests/operations -run '^TestAllDisksAreLost$$' -lost-keys 100000

bench-backups: KEYS = 1000000
bench-backups: deps-s3 test-programs
	$(LONG) ./tests/operations -run '^TestBackupsOfALargeStore$$' -backup-keys $(KEYS)

test-backups: deps-s3 test-programs
	$(LONG) ./tests/backupsim -seed $(SEED) $(RUNS:%=-runs %)

test-openbao: test-programs
	$(LONG) ./tests/operations -run '^TestOpenBaoSealsTheUnitFiles$$' -openbao '$(OPENBAO)'

e2e: test-programs
	$(LONG) ./tests/e2e

rotation-modes: deps-c deps-cards test-programs
	$(LONG) ./tests/rotationmodes -keys $(KEYS)

alerts: deps-alerts test-programs
	$(LONG) ./tests/alerts

story: deps-c deps-cards deps-network test-programs
	$(LONG) ./tests/orchestrator

aws-keys: test-programs
	$(LONG) ./orchestrator -run ManyKeysInAWS -aws-keys 200 -aws-lag 10s

conformance: deps-c deps-cards deps-conformance test-programs
	$(LONG) ./tests/conformance -run 'Conformance/$(ONLY)'

peers: deps-peers test-programs
	CI=true $(LONG) ./tests/peers -run 'Peers/$(ONLY)' $(MOVED:%=-moved %)

kmip: deps-kmip test-programs
	CI=true $(LONG) ./tests/kmip -run 'KMIP/$(ONLY)' $(OBJECTS:%=-objects %)

pkcs11: deps-c deps-cards deps-pkcs11 deps-releases test-programs
	$(LONG) ./tests/pkcs11 -run 'PKCS11/$(ONLY)'

leak-test: deps-c deps-cards test-programs
	$(LONG) ./tests/leak -run '^TestNoKeyIsFound$$' -sealing=$(SEALING)

leak-proof: deps-c deps-cards test-programs
	$(LONG) ./tests/leak -run Proof

test-releases: deps-c deps-releases test-programs
	$(LONG) ./tests/compatibility ./tests/tworeleases ./tests/upgrade

test-install: deps-c deps-install test-programs
	$(LONG) ./tests/install -run 'Source|Module'

test-package: deps-c deps-network deps-package test-programs
	$(LONG) ./tests/install -run 'Package|Image'

# These two targets write files of the project.

keep: deps-c deps-releases test-programs
	$(LONG) ./tests/upgrade -run '^TestFreezeTheNewestRelease$$' -keep

screenshots: deps-web test-programs
	rm -rf bin/pictures
	$(LONG) ./tests/web -pictures $(CURDIR)/bin/pictures
	cp bin/pictures/overview-rotating-1440-light.png docs/pictures/rotation.png
	cp bin/pictures/application-3-Commit-1440-light.png docs/pictures/trusted-key-entry.png

# The benchmarks.

OTHER := $(BESIDE:%=bin/tumbler-at-$(if $(BESIDE),$(shell git rev-parse --short=8 $(BESIDE))))
bench: KEYS = 1000000
## measure a rotation, and its pipeline without a cluster (KEYS=1000000). BESIDE=9ec2e77b
## measures in turns with that commit (ONLY=rotation,create for some parts; VAULT=PATH)
bench: build $(OTHER)
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	bin/bench -keys $(KEYS) $(OTHER:%=-beside %) $(if $(ONLY),-only $(ONLY)) \
		$(VAULT:%=-raft-vault %) $(BENCH_FLAGS)

# bench-short fails if this program is slower by a quarter than the first release.
bench-short:
	@$(MAKE) bench BESIDE=9ec2e77b KEYS=100000 ONLY=rotation,create,wrap \
		BENCH_FLAGS='-turns 3 -duration 1s -at-least 0.75'

# bench-large fails if ten million keys rotate at less than 0.85 of the rate of one million.
bench-large:
	@$(MAKE) bench KEYS=10000000 ONLY=rotation \
		BENCH_FLAGS='-beside bin/tumbler -beside-keys 1000000 -at-least 0.85'

# A commit is built by its own Makefile, without the variables of this one.
bin/tumbler-at-%:
	source=$$(mktemp -d); trap 'rm -rf "$$source"' EXIT; \
	git archive $* | tar -x -C "$$source"; \
	env MAKEFLAGS= make -C "$$source" VERSION=$* build; \
	install -D "$$source/bin/tumbler" $@

bench-calls: KEYS = 300000
# bench-calls measures wrap, unwrap and create beside a trivial handler, quiet and in rotations
# of KEYS=300000 (READS=quorum: without leases; OPENBAO=PATH).
bench-calls: build
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	bin/bench -calls -keys $(KEYS) -reads '$(READS)' -openbao '$(OPENBAO)' $(BENCH_FLAGS)

# bench-vault measures a sync of KEYS=10000 managed keys in three keystores after an outage, and
# a rotation of their master key.
bench-vault: build
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	bin/bench -vault -keys $(KEYS) $(BENCH_FLAGS)

# bench-crypto measures signatures through the PKCS #11 module beside SoftHSM2 and crypto/rsa,
# and GREP11 beside a gRPC echo.
bench-crypto: deps-c deps-cards build module
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	gcc -O2 -Wall -Werror -o bin/signers tests/bench/testdata/signers.c
	bin/bench -crypto $(CURDIR)/bin/libtumbler-pkcs11.so $(BENCH_FLAGS)

COMMA := ,
GROWTH = $(subst $(COMMA), ,$(or $(ONLY),fairness lists all-keys limits huge beside))
GROWTH_HERE = $(shell echo $(filter-out beside,$(GROWTH)) | tr ' ' ,)
bench-growth: KEYS = 1000000
# bench-growth compares calls among KEYS=1000000 and a tenth of them, at the limits, and beside the
# lists of another team (ONLY=lists,limits for some parts). Its last part compares this program with
# one that has fewer indexes. It fails at its end if a figure misses its goal.
bench-growth: build
	$(RELEASE) go build $(TAGS) -o bin/bench ./tests/bench
	@failed=0; \
	if [ -n '$(GROWTH_HERE)' ]; then \
		bin/bench -growth $(GROWTH_HERE) -keys $(KEYS) $(BENCH_FLAGS) || failed=1; \
	fi; \
	if [ -n '$(filter beside,$(GROWTH))' ]; then \
		$(MAKE) bench BESIDE=441be26f KEYS=$(KEYS) ONLY=rotation,create \
			BENCH_FLAGS='-at-least 0.95 $(BENCH_FLAGS)' || failed=1; \
	fi; exit $$failed

bench-sites: KEYS = 1000000
# bench-sites measures calls, the loss of a site, and rotations of KEYS=1000000, with three sites
# and with two. It fails at its end if a figure misses its goal.
bench-sites: build chaos-command
	@failed=0; for part in 'calls,loss -keys 100000' 'rotation -keys $(KEYS)'; do for sites in 3 2; do \
		bin/chaos -binary bin/tumbler -sites $$sites -bench $$part $(BENCH_FLAGS) || failed=1; \
	done; done; exit $$failed

bench-find: KEYS = 1000000
# bench-find measures pages of the list of keys, among KEYS=1000000.
bench-find:
	$(TESTING) go test -vet=off ./kms -run '^$$' -bench 'Find$$' -find-keys $(KEYS)

# figures runs the benchmarks of docs/reference/performance.md, and writes its tables. TRIAL=1 uses
# tiny sizes, and only prints the tables.
figures: deps-c deps-cards deps-kmip deps-peers deps-s3
	@$(TESTING) go build -o bin/figures ./tests/figures
	@bin/figures $(if $(TRIAL),-trial)

# micro runs the Go benchmarks (BENCH=regexp for some).
micro:
	go test $(TAGS) -run '^$$' -bench '$(BENCH)' -benchmem ./...
