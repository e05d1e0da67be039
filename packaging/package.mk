# Packages $(PROGRAMS) from $(BINARIES) as a .deb and a tarball in dist/.

# The installation prefix. The package metadata in Cargo.toml names this path.
STAGE = dist/stage
SHARE = $(STAGE)/share
TARBALL = swarmd-$(word 2,$(shell $(BINARIES)/swarmd --version))-linux-$(shell uname -m)

.PHONY: package
package:
	rm -rf dist
	mkdir -p $(STAGE)/bin $(STAGE)/lib/systemd/system $(addprefix $(SHARE)/,man/man1 man/man8 swarmd \
		doc/swarmd bash-completion/completions zsh/vendor-completions fish/vendor_completions.d)
	set -e; for program in $(PROGRAMS); do \
		binary=$(STAGE)/bin/$$program; \
		strip -o $$binary $(BINARIES)/$$program; \
		$$binary man-pages $(SHARE)/man/man1; \
		$$binary completion bash >$(SHARE)/bash-completion/completions/$$program; \
		$$binary completion zsh >$(SHARE)/zsh/vendor-completions/_$$program; \
		$$binary completion fish >$(SHARE)/fish/vendor_completions.d/$$program.fish; \
	done
	cp packaging/swarmd-pair $(STAGE)/bin
	cp packaging/swarmd-pair.8 $(SHARE)/man/man8
	cp packaging/systemd/* $(STAGE)/lib/systemd/system
	cp -r packaging/pairing packaging/monitoring packaging/swarmd.toml $(SHARE)/swarmd
	cp -r README.md CHANGELOG.md SECURITY.md LICENSE docs $(SHARE)/doc/swarmd
	CARGO=$(CARGO) packaging/notices $(SHARE)/doc/swarmd
	chmod -R u=rwX,go=rX $(STAGE)
	gzip -9nr $(SHARE)/man
	umask 022 && $(CARGO) deb --quiet --locked --no-build --no-strip --output dist/ >/dev/null
# The tarball is for /usr/local.
	sed -i 's|=/usr/bin/|=/usr/local/bin/|' $(STAGE)/lib/systemd/system/*.service
	mv $(SHARE)/zsh/vendor-completions $(SHARE)/zsh/site-functions
	mv $(STAGE) dist/$(TARBALL)
	tar -C dist --sort=name --owner=0 --group=0 --remove-files -czf dist/$(TARBALL).tar.gz $(TARBALL)
	cd dist && sha256sum -- *.deb *.tar.gz >SHA256SUMS
	@du -h $(CURDIR)/dist/*
