#!/bin/sh
# Installs or upgrades Skep: downloads the package for this machine, verifies its signature and checksum, and installs it.
# All commands are in one pair of braces, so that the shell runs nothing of a script whose download was cut off.
{
set -eu

# `cargo xtask release` fills in the names between at signs.
version='@VERSION@'
url='@URL@'
# The publisher's OpenPGP key, in Base64.
key='@KEY@'
format=
root=

usage() {
    cat <<END
Installs or upgrades Skep $version. On a new machine, nothing runs before \`skep init\` or \`skep join\`.

Usage: sh install.sh [OPTIONS]

  --format FORMAT  deb, rpm or archive; default: deb with apt-get, rpm with dnf, otherwise archive
  --url URL        folder with the files of the release; default: $url
  --root DIR       only unpack the archive into this directory
END
}

fail() {
    echo "error: $*" >&2
    exit 1
}

has() { command -v "$1" >/dev/null; }

verify() { if has gpgv; then gpgv --homedir "$work" "$@"; else sqv "$@"; fi; }

# Downloads a file of the release into the work directory.
download() {
    if has curl; then
        curl --fail --silent --show-error --location --connect-timeout 60 --speed-limit 1 --speed-time 60 --output "$work/$1" "$url/$1"
    else
        wget -q -T 60 -t 1 -O "$work/$1" "$url/$1"
    fi || fail "the download of $url/$1 failed or was cut off. Nothing was installed: check the URL and the network, and try again."
}

# The scripts of the packages, for the archive.
before_unpacking() (
@BEFORE@
)

after_unpacking() (
@AFTER@
)

while [ $# -gt 0 ]; do
    case $1 in
    -h | --help) usage && exit ;;
    --format | --url | --root) [ -n "${2-}" ] || fail "$1 needs a value: see --help." ;;
    *) fail "unknown option $1: see --help." ;;
    esac
    case $1 in
    --format) format=$2 ;;
    --url) url=${2%/} ;;
    --root) root=$2 ;;
    esac
    shift 2
done

machine=$(uname -sm)
case $machine in
'Linux x86_64') architecture=amd64 ;;
'Linux aarch64') architecture=arm64 ;;
*) fail "Skep runs on Linux on x86_64 or aarch64, and this machine has $machine." ;;
esac

if [ -n "$root" ]; then
    [ "${format:=archive}" = archive ] || fail "--root works only with the archive: omit --format."
    [ -d "$root" ] || fail "$root is not a directory: create it first."
elif [ "$(id -u)" != 0 ]; then
    fail "the installation needs root: run the script with sudo."
elif ! getconf GNU_LIBC_VERSION >/dev/null 2>&1 || ! has systemctl; then
    fail "Skep needs glibc and systemd: use a distribution that has both, or the node image in Docker."
elif [ "$(getconf LONG_BIT)" != 64 ]; then
    fail "this system has 32-bit programs on a 64-bit kernel: install its 64-bit edition."
fi
if [ -z "$format" ]; then
    if has apt-get; then format=deb; elif has dnf; then format=rpm; else format=archive; fi
fi
case $format in
deb) file=skep_${version}_$architecture.deb installer=apt-get ;;
rpm) file=skep-$version-1.${machine#Linux }.rpm installer=dnf ;;
archive) file=skep-$version-linux-$architecture.tar.gz installer=tar ;;
*) fail "unknown format $format: choose deb, rpm or archive." ;;
esac

has "$installer" || fail "the format $format needs $installer: install it, or choose another --format."
if [ "$format" = archive ]; then
    case $(tar --version 2>&1) in *GNU*) ;; *) fail "the format archive needs GNU tar: install the package tar." ;; esac
fi
has gpgv || has sqv || fail "sqv or gpgv is needed to verify the signature: install the package sqv, gpgv or gnupg2."
has curl || has wget || fail "curl or wget is needed for the download: install one of them."

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 1' HUP INT TERM

download SHA256SUMS
download SHA256SUMS.asc
echo "$key" | base64 -d >"$work/key.gpg"
if ! verdict=$(verify --keyring "$work/key.gpg" "$work/SHA256SUMS.asc" "$work/SHA256SUMS" 2>&1); then
    echo "$verdict" >&2
    fail "$url/SHA256SUMS has no valid signature of the publisher. Nothing was installed: download from another source with --url."
fi
expected=
while read -r sum name; do
    if [ "$name" = "$file" ]; then expected=$sum; fi
done <"$work/SHA256SUMS"
[ -n "$expected" ] || fail "$url/SHA256SUMS does not list $file. Nothing was installed: check that the URL is that of version $version."

echo "Downloading $url/$file"
download "$file"
found=$(sha256sum <"$work/$file")
[ "${found%% *}" = "$expected" ] ||
    fail "the checksum of $file is wrong, so the file is incomplete or was changed. Nothing was installed: try again, or use another --url."

# The standard input may be this script.
case $format in
deb)
    # apt reads the package as its own user.
    chmod 755 "$work"
    apt-get -qq update || echo "warning: apt-get update failed, so dependencies may be missing" >&2
    DEBIAN_FRONTEND=noninteractive apt-get install --yes -o Dpkg::Options::=--force-confold "$work/$file"
    ;;
rpm)
    dnf install --assumeyes "$work/$file"
    # dnf only warns if the script of a package fails.
    [ ! -e /usr/lib/skep/former/bin/skep ] || fail "the machine keeps its former programs: see above, or run \`skep status\`."
    case $(readlink "/proc/$(systemctl show --value --property=MainPID skep-server)/exe" 2>/dev/null) in
    *' (deleted)') fail "the server still runs the former program: see above, or run \`skep status\`." ;;
    esac
    ;;
archive)
    [ -n "$root" ] || before_unpacking
    if [ -e "$root/etc/skep/config.yaml" ]; then set -- --exclude=etc/skep/config.yaml; fi
    tar --extract --gzip --file "$work/$file" --directory "$root/" --no-overwrite-dir --keep-directory-symlink "$@"
    [ -n "$root" ] || after_unpacking
    echo "The archive brings no dependencies: a node also needs containerd, crun or runc, and iproute2."
    ;;
esac </dev/null

echo "Skep $version is installed${root:+ in $root}. \`skep init\` creates a cluster, and \`skep join\` adds the machine to one."
}
