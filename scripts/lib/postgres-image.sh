# shellcheck shell=sh disable=SC2046,SC2086,SC2153
# Adds this machine's PostgreSQL, its libraries and its user to the busybox image $TAR. $BIN has the
# programs. Works in the current directory.
mkdir -p root/etc root/data
tar -C root -xf "$TAR"

# Each file keeps its path, because PostgreSQL finds its other files relative to its programs.
programs="$BIN/postgres $BIN/initdb $BIN/pg_dump $BIN/pg_isready $BIN/psql /usr/bin/flock"
version=$(basename "${BIN%/bin}")
cp -rL --parents $programs $(ldd $programs | grep -o '\s/[^ ]*' | sort -u) \
    "${BIN%/bin}"/lib/plpgsql.so "${BIN%/bin}"/lib/dict_snowball.so "${BIN%/bin}"/lib/amcheck.so \
    /usr/share/zoneinfo/UTC root
cp -r --parents /usr/share/postgresql/$version root
ln -s $BIN/postgres $BIN/initdb $BIN/pg_dump $BIN/pg_isready $BIN/psql root/bin

# PostgreSQL refuses to run as root.
echo postgres:x:999:999::/data:/bin/sh >root/etc/passwd
chown 999:999 root/data

tar --numeric-owner -C root -cf "$TAR" .
