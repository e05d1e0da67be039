# Builds the release into dist/, and tests it.

MACHINE := $(shell uname -m)
# The architectures to build for, as `uname -m` names them. A release has x86_64 and aarch64.
ARCHES = $(MACHINE)
# The architecture of $(BINARIES).
ARCH = $(MACHINE)
VERSION = $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
STRIP ?= strip
# Whether a training run guides the compiler, which then compiles twice. A release has TRAIN=yes.
TRAIN = no
# Only an x86-64 machine trains, and only its own programs.
TRAINED_ARCH = $(if $(filter yes-x86_64,$(TRAIN)-$(MACHINE)),x86_64)
# The installation prefix.
STAGE = dist/stage
SHARE = $(STAGE)/share
TARBALL = swarmd-$(VERSION)-linux-$(ARCH)

.PHONY: deps-dist dist dist-arch package test-dist

# Checks or fetches all that `make dist` needs, so that nothing is found missing after it has compiled.
deps-dist:
	$(if $(filter yes no,$(TRAIN)),,$(error TRAIN must be yes or no))
	$(if $(ARCHES),,$(error ARCHES must name x86_64, aarch64 or both))
	@scripts/deps dist $(ARCHES)
	$(if $(filter $(TRAINED_ARCH),$(ARCHES)),packaging/profdata merge --version)
	$(CARGO) fetch --locked $(ARCHES:%=--target %-unknown-linux-gnu)
	set -e; for arch in $(ARCHES); do packaging/toolchain $$arch true; done

# Each toolchain has its own target directory. In a shared one, they would replace each other's
# build scripts, and so rebuild everything at each run.
dist: deps-dist
	rm -rf dist
	set -e; for arch in $(ARCHES); do \
		CARGO_TARGET_DIR=$(TARGET_DIR)/dist-$$arch \
			packaging/toolchain $$arch $(MAKE) --no-print-directory dist-arch ARCH=$$arch; \
	done

# Runs under packaging/toolchain.
dist-arch: BINARIES = $(TARGET_DIR)/$(ARCH)-unknown-linux-gnu/release
dist-arch:
	$(if $(filter $(TRAINED_ARCH),$(ARCH)),packaging/build-trained,$(CARGO) build) \
		--locked $(RELEASE) $(PROGRAMS:%=--bin %)
	packaging/check-program $(PROGRAMS:%=$(BINARIES)/%)
	@$(MAKE) --no-print-directory package BINARIES=$(BINARIES)

# Packages $(PROGRAMS) from $(BINARIES) as a .deb, an .rpm and a tarball.
package:
	@scripts/deps package
	rm -rf $(STAGE)
	mkdir -p $(STAGE)/bin $(STAGE)/lib/systemd/system $(addprefix $(SHARE)/,man/man1 man/man8 swarmd \
		doc/swarmd bash-completion/completions zsh/site-functions fish/vendor_completions.d)
	set -e; for program in $(PROGRAMS); do \
		$(STRIP) -o $(STAGE)/bin/$$program $(BINARIES)/$$program; \
		run="$(EMULATOR) $(STAGE)/bin/$$program"; \
		$$run man-pages $(SHARE)/man/man1; \
		$$run completion bash >$(SHARE)/bash-completion/completions/$$program; \
		$$run completion zsh >$(SHARE)/zsh/site-functions/_$$program; \
		$$run completion fish >$(SHARE)/fish/vendor_completions.d/$$program.fish; \
	done
	cp packaging/swarmd-pair $(STAGE)/bin
	cp packaging/swarmd-pair.8 $(SHARE)/man/man8
	cp packaging/systemd/* $(STAGE)/lib/systemd/system
	cp -r packaging/pairing packaging/monitoring packaging/swarmd.toml $(SHARE)/swarmd
	scripts/copy-manual $(SHARE)/doc/swarmd
	cp LICENSE $(SHARE)/doc/swarmd
	cp LICENSE $(SHARE)/doc/swarmd/copyright
	packaging/notices $(ARCH) $(SHARE)/doc/swarmd
	chmod -R u=rwX,go=rX $(STAGE)
	gzip -9nr $(SHARE)/man
	packaging/build-deb $(STAGE) $(VERSION) $(ARCH) dist
	rpmbuild -bb --quiet --target $(ARCH) -D 'swarmd_version $(VERSION)' -D 'repository $(CURDIR)' \
		-D 'stage $(CURDIR)/$(STAGE)' -D '_topdir $(CURDIR)/dist/rpm' packaging/swarmd.spec
	mv dist/rpm/RPMS/$(ARCH)/*.rpm dist
	rm -r dist/rpm
# The tarball is for /usr/local.
	sed -i 's|=/usr/bin/|=/usr/local/bin/|' $(STAGE)/lib/systemd/system/*.service
	mv $(STAGE) dist/$(TARBALL)
	tar -C dist --sort=name --owner=0 --group=0 --remove-files -czf dist/$(TARBALL).tar.gz $(TARBALL)
	cd dist && sha256sum -- *.deb *.rpm *.tar.gz >SHA256SUMS
	@du -h $(CURDIR)/dist/*

# The hosts of the tests install every package that they are given.
HOST_DIST = $(abspath $(TARGET_DIR)/host-dist)

test-dist: dist
	@scripts/deps test-dist
	rm -rf $(HOST_DIST)
	install -D -m 644 -t $(HOST_DIST) dist/*_$$(dpkg --print-architecture).deb dist/$(TARBALL).tar.gz
	@SWARM_DIST=$(HOST_DIST) scripts/parts scripts/compat/rpm \
		$(if $(filter aarch64,$(ARCHES)),scripts/compat/arm64) \
		$(foreach suite,bookworm trixie,"SWARM_COMPAT_SUITE=$(suite) scripts/compat/systemd") \
		$(if $(SWARM_PREVIOUS),"SWARM_PREVIOUS=$(SWARM_PREVIOUS) scripts/compat/month" \
			"SWARM_PREVIOUS=$(SWARM_PREVIOUS) scripts/compat/lost-server autolock_at_another_address")
	@$(if $(SWARM_PREVIOUS),,echo "The upgrade was not tested, because SWARM_PREVIOUS names no package.")
	@$(if $(filter aarch64,$(ARCHES)),,echo "arm64 was not tested, because ARCHES does not name aarch64.")
