# Installation from source, the Debian packages and the container image. The Makefile includes this
# file, so paths start at the root of the repository.

export PREFIX ?= /usr/local
export DESTDIR ?=
# Smart cards and the PKCS #11 module need a C compiler. `make install CARDS=` leaves them out.
CARDS ?= $(if $(shell command -v gcc),yes)
# The program that builds container images: podman, buildah or docker.
CONTAINERS ?= podman
NFPM := -modfile=scripts/nfpm.mod github.com/goreleaser/nfpm/v2/cmd/nfpm

##@ Install and package
# all builds what `make install` installs.
all: share $(if $(CARDS),cards module)

# bin/share has the layout of PREFIX/share.
share: build
	@rm -rf bin/share
	@umask 022; cd bin; mkdir -p \
	share/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d,doc/tumbler}; \
	./tumbler completion bash >share/bash-completion/completions/tumbler; \
	./tumbler completion zsh >share/zsh/site-functions/_tumbler; \
	./tumbler completion fish >share/fish/vendor_completions.d/tumbler.fish; \
	./tumbler manual share/man/man1 >/dev/null; gzip -9n share/man/man1/*; \
	cp -R ../*.md ../LICENSE ../docs ../configs share/doc/tumbler; chmod -R u=rwX,go=rX share

# With sudo, or without Go, install takes what `make all` has built. Files of root in bin/ would
# stop the user's next build.
## install programs, manual pages and completions in PREFIX=/usr/local (and below
## DESTDIR; with CARDS= only what needs no C compiler)
install: $(if $(SUDO_USER),,$(if $(shell command -v go),all))
	@CARDS=$(CARDS) bash scripts/install.sh install

uninstall: ## remove what `make install` has put into PREFIX
	@bash scripts/install.sh uninstall

# nfpm turns the - of a version into ~, which sorts before the release.
## build the Debian packages tumbler, tumbler-cards and tumbler-pkcs11 in bin/
deb: share cards module
	rm -f bin/tumbler*.deb
	for config in packaging/nfpm*.yaml; do \
		VERSION=$(VERSION) PACKAGE_VERSION=$$(sed 's/-/~/' <<<$(VERSION)) ARCH=$$(go env GOARCH) \
		$(RELEASE) go run $(NFPM) package --config $$config --packager deb --target bin; done

image: build ## build the container image tumbler (CONTAINERS=docker to build without podman)
	rm -rf bin/image
	mkdir -p bin/image/empty
	cp bin/tumbler LICENSE bin/image
	$(CONTAINERS) build --file packaging/Containerfile --build-arg VERSION=$(VERSION) \
		--tag tumbler bin/image
