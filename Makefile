# The commands that developers and CI run. `make help` lists the usual ones. The files that are
# included at the end have the rest: the tests, installation, and the long checks.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
MAKEFLAGS += --no-print-directory
.DEFAULT_GOAL := help

KEYS ?= 10000
# With hashicorpmetrics, raft and memberlist report to one metrics module instead of two. With
# pebblegozstd, builds that link C use the same zstd as a release: the one in C compiles slowly.
TAGS := -tags hashicorpmetrics,pebblegozstd
# Without the Git revision, the programs of the tests depend only on the source files.
export GOFLAGS ?= -buildvcs=false
# A released program links no C code, and erases the memory in which it used keys (runtime/secret).
# Only smart cards, PKCS #11 keystores and the PKCS #11 module need C.
RELEASE := CGO_ENABLED=0 GOEXPERIMENT=runtimesecret GOFLAGS="$(GOFLAGS) -trimpath"
WITH_CARDS := CGO_ENABLED=1 GOEXPERIMENT=runtimesecret GOFLAGS="$(GOFLAGS) -trimpath"
FIPS := $(RELEASE) GOFIPS140=certified
# The linker writes the version into the program, so a new commit changes no compiled package.
VERSION := $(shell bash scripts/version.sh)
SET_VERSION = -ldflags="-X tumbler/node.Version=$(VERSION)"
# The compiler optimizes what this processor profile shows as busy. CONTRIBUTING.md says more.
PGO := -pgo=cli/tumbler/cpu.pgo
DEMO = ./tests/demo -keys $(KEYS) $(TUMBLER_DEV_PORT:%=-base-port %)

##@ Begin
help:
	@awk -f scripts/help.awk $(MAKEFILE_LIST)
	@echo; echo "tests/README.md has the targets for single suites, and for more benchmarks."

deps: ## install the system packages of all targets (as root), or list the missing ones
	@bash scripts/deps.sh

# deps-GROUP installs only one group of scripts/deps.sh.
deps-%:
	@bash scripts/deps.sh $*

demo: build ## start a cluster of five nodes, rotate its master key, and compare KEYS=10000 keys
	@$(RELEASE) go run $(TAGS) $(PGO) $(DEMO)

up: build ## start a cluster on this machine (`bin/tumbler dev --help` shows more)
	@bin/tumbler dev up

down: ## stop the cluster of `make up`
	@bin/tumbler dev down

##@ Build
build: ## build bin/tumbler (VERSION=0.2.0 writes another version into it)
	$(RELEASE) go build $(TAGS) $(PGO) $(SET_VERSION) -o bin/tumbler ./cli/tumbler

cards: ## build bin/tumbler-cards, which adds smart cards and PKCS #11 keystores (links C)
	$(WITH_CARDS) go build $(TAGS) $(SET_VERSION) -o bin/tumbler-cards ./cli/tumbler

fips: ## build bin/tumbler-fips, which uses Go's validated module (docs/operate/fips.md)
	$(FIPS) go build $(TAGS) $(SET_VERSION) -o bin/tumbler-fips ./cli/tumbler

module: ## build the PKCS #11 module bin/libtumbler-pkcs11.so (needs gcc)
	$(WITH_CARDS) go build $(COVERAGE) -buildmode=c-shared -ldflags='-s -w' \
		-o bin/pkcs11-backend.so ./pkcs11/backend
	gcc -O2 -Wall -Wextra -Werror -shared -fPIC -fvisibility=hidden \
		-Wl,-Bsymbolic,-z,nodelete,-z,relro,-z,now -DBACKEND='"bin/pkcs11-backend.so"' \
		-o bin/libtumbler-pkcs11.so.new pkcs11/front/front.c
	mv bin/libtumbler-pkcs11.so.new bin/libtumbler-pkcs11.so

# Run this after a change of *.proto or cryptoki/numbers.go. It needs protoc.
generate:
	go generate ./cryptoki ./api/grep11/wire

include scripts/ci.mk packaging/install.mk tests/checks.mk

.PHONY: $(shell sed -n 's/^\([a-z0-9-]*\):.*/\1/p' $(MAKEFILE_LIST))
