# package.mk defines swarmd_version, and `repository` and `stage` as absolute paths.

# The files are final, and may be for another architecture.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _buildhost localhost
%global _binary_payload w6.xzdio

Name: swarmd
Version: %{swarmd_version}
Release: 1
Summary: A durable, highly available Swarm cluster manager that unmodified Docker Engines join
License: Apache-2.0
Recommends: ca-certificates

%description
Contains the manager (swarmd), its client (swarmctl) and the offline tool
swarm-db. Installing the package starts nothing and does not change Docker.

%install
install -Dm600 %{stage}/share/swarmd/swarmd.toml %{buildroot}/etc/swarmd/swarmd.toml
cp -a %{stage} %{buildroot}/usr

%post -f %{repository}/packaging/scripts/postinst

%preun -f %{repository}/packaging/scripts/prerm

%postun -f %{repository}/packaging/scripts/postrm

%files
%defattr(-, root, root, 755)
%dir /etc/swarmd
%config(noreplace) /etc/swarmd/swarmd.toml
/usr/bin/*
/usr/lib/systemd/system/*
/usr/share/bash-completion/completions/*
/usr/share/doc/swarmd
/usr/share/fish/vendor_completions.d/*
/usr/share/man/man*/*
/usr/share/swarmd
/usr/share/zsh/site-functions/*
