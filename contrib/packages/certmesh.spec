# The tree is complete, so rpmbuild must not strip it, recompile it or rewrite its shebangs.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_filedigest_algorithm 8
%global _buildhost localhost
# Otherwise the package would offer its private libssl.so.3 to other packages.
AutoReqProv: no

Name: certmesh
Version: %{certmesh_version}
Release: %{certmesh_revision}
Summary: Private certificate authority for local networks
%{?certmesh_url:URL: %{certmesh_url}}
License: Apache-2.0 AND 0BSD AND BSD-2-Clause AND BSD-3-Clause AND BSD-Attribution-HPND-disclaimer AND CC-BY-3.0-US AND ISC AND LGPL-2.1-or-later AND LGPL-3.0-only AND MIT AND MIT-0 AND MPL-2.0 AND OLDAP-2.8 AND PSF-2.0 AND PostgreSQL AND Python-2.0 AND Zlib AND blessing AND bzip2-1.0.6 AND LicenseRef-Supervisor
Requires: libc.so.6(GLIBC_2.%{glibc})(64bit), libgcc_s.so.1()(64bit), libstdc++.so.6()(64bit), libz.so.1()(64bit)
Requires(post,preun): systemd, coreutils
Recommends: ca-certificates, polkit

%description
Every host of a small network gets a certificate for mutual TLS that is
renewed automatically, deployed to the service that uses it, and can be
revoked. A standby takes over when the CA's machine fails.

%install
mkdir -p "%{buildroot}"
cp -al "%{tree}/usr" "%{buildroot}/"

%post
home=/var/lib/certmesh
systemd-sysusers --inline "u certmesh - \"certmesh node\" $home"
[ -n "$(ls -A $home 2>/dev/null)" ] || install -d -Z -o certmesh -g certmesh -m 0700 $home
[ -e /etc/certmesh ] || ln -sfn $home /etc/certmesh
[ "$1" = 1 ] || exit 0
if [ "$(stat -L -c %%u $home)" = 0 ]; then
    echo "certmesh: the node in $home runs as root, so certmesh.service was not enabled;" \
        "to convert it, run 'certmesh down' and 'certmesh service install'" >&2
elif [ ! -e /etc/systemd/system/certmesh.timer ]; then
    systemctl --quiet enable certmesh.service || :
    [ ! -e /etc/systemd/system/certmesh.service ] ||
        echo "certmesh: /etc/systemd/system/certmesh.service hides this package's unit;" \
            "remove it if 'certmesh service install' made it" >&2
fi

%preun
if [ "$1" = 0 ]; then set -- remove; else set -- replace; fi
%include %{prerm}
[ "$1" = remove ] || exit 0
systemctl --quiet disable certmesh.service || :
cat /var/lib/certmesh.removed/keys >&2 || :

%postun
[ "$1" != 0 ] || [ ! -d /run/systemd/system ] || systemctl daemon-reload || :

%posttrans
# Only now are the files of the old version gone.
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    [ ! -e /var/lib/certmesh/certmesh.toml ] || /usr/lib/certmesh/bin/python3 -I -m broker.cli.service.site_units || :
    was_active=
    if systemctl --quiet is-active certmesh.service; then
        was_active=yes
        /usr/lib/certmesh/bin/python3 -I -m broker.cli.service.upgrade || :
    fi
    systemctl try-restart certmesh.service
    if [ -n "$was_active" ]; then
        /usr/lib/certmesh/bin/python3 -I -m broker.cli.service.upgrade --wait || :
    fi
    for unit in certmesh-deploy.socket certmesh.timer; do
        ! systemctl --quiet is-enabled $unit 2>/dev/null || systemctl start $unit
    done
fi
if [ -d /var/lib/certmesh.removed ]; then
    [ ! -e /var/lib/certmesh/certmesh.toml ] || cat /var/lib/certmesh.removed/reinstall >&2
    rm -rf /var/lib/certmesh.removed
fi

%files
/usr/bin/certmesh
/usr/lib/certmesh
/usr/lib/systemd/system/certmesh.service
/usr/share/bash-completion
/usr/share/doc/certmesh
/usr/share/fish
/usr/share/man/man1/*
/usr/share/man/man7/*
/usr/share/zsh
