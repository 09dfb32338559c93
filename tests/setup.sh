#!/usr/bin/env bash
# Installs what lab and tests need and this machine (Debian, Ubuntu) lacks.
# Asks nothing; installs nothing if nothing is missing.
# usage: setup.sh build|lab|test|bench|fuzz|push|release|scripts|vm|vm-arm64
#        setup.sh aarch64|x86_64   to build for such a machine on another one
set -euo pipefail
what=${1:-test}

missing=()
need() { # PACKAGE COMMAND...
    local package=$1 command
    shift
    for command in "$@"; do
        if ! PATH=$PATH:/usr/sbin:/sbin command -v "$command" >/dev/null; then
            missing+=("$package")
            return
        fi
    done
}

if ! command -v cargo >/dev/null; then
    echo "setup: no Rust toolchain: see https://rustup.rs" >&2
    exit 1
fi
compiler() { # PACKAGE COMMAND LIBRARY
    need "$1" "$2"
    # The static C library; every libc6-dev has it, but not every gcc has libc6-dev.
    [ "$("$2" -print-file-name=libc.a 2>/dev/null || echo libc.a)" != libc.a ] || missing+=("$3")
}
compiler gcc gcc libc6-dev
case $what in
aarch64) compiler gcc-aarch64-linux-gnu aarch64-linux-gnu-gcc libc6-dev-arm64-cross ;;
x86_64) compiler gcc-x86-64-linux-gnu x86_64-linux-gnu-gcc libc6-dev-amd64-cross ;;
esac
[ "$what" != fuzz ] || need g++ g++
[ "$what" != push ] || need skopeo skopeo
if [ "$what" = lab ] || [ "$what" = test ] || [ "$what" = bench ]; then
    need iproute2 ip
    need nftables nft
    need iputils-ping ping
fi
if [ "$what" = test ] || [ "$what" = bench ]; then
    need iptables iptables-nft iptables-legacy
    [ -x /usr/lib/cni/bridge ] || missing+=(containernetworking-plugins)
fi
[ "$what" != bench ] || need valgrind valgrind
if [ "$what" = test ] || [ "$what" = scripts ]; then
    need python3 python3
    # For tests/pypi. Debian's Python has it in a package of its own.
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
    need shellcheck shellcheck
fi
if [ "$what" = test ] || [ "$what" = release ]; then
    need dpkg dpkg-deb
    need git git
fi
if [ "$what" = test ]; then
    need procps sysctl
    need conntrack conntrack
    need chromium-headless-shell chromium-headless-shell
    [ -d /usr/share/fonts/truetype/dejavu ] || missing+=(fonts-dejavu-core)
    need tcpdump tcpdump
    need ethtool ethtool
    need podman podman
    # For .ci/run.
    need make make
    need crun crun
    need util-linux nsenter unshare setpriv
fi
case $what in
vm)
    need qemu-system-x86 qemu-system-x86_64
    need wireguard-tools wg
    ;;
vm-arm64) need qemu-system-arm qemu-system-aarch64 ;;
esac
case $what in
vm*)
    need kmod modprobe depmod
    need xz-utils xz
    ;;
esac
if [ "$what" = test ] || [ "$what" = vm ] || [ "$what" = vm-arm64 ]; then
    # One that needs no library, for the image of the podman tests, and for a first file system.
    dpkg-query -W -f '${Status}' busybox-static 2>/dev/null | grep -q ' installed$' || missing+=(busybox-static)
fi
[ ${#missing[@]} -gt 0 ] || exit 0

if ! command -v apt-get >/dev/null; then
    echo "setup: install these by hand, this is no Debian or Ubuntu: ${missing[*]}" >&2
    exit 1
fi
root=()
if [ "$(id -u)" -ne 0 ]; then
    if ! command -v sudo >/dev/null; then
        echo "setup: run as root, or install as root: apt-get install ${missing[*]}" >&2
        exit 1
    fi
    root=(sudo)
fi
echo "setup: installing ${missing[*]}"
log=$(mktemp)
trap 'rm -f "$log"' EXIT
# A machine that has just started often installs its own updates: wait until it is done with them.
apt_get() {
    for _ in {1..150}; do
        "${root[@]}" env LC_ALL=C DEBIAN_FRONTEND=noninteractive apt-get -q "$@" \
            -o Acquire::Retries=5 >>"$log" 2>&1 </dev/null && return
        tail -n 5 "$log" | grep -q 'Could not get lock' || return
        sleep 2
    done
    return 1
}
if ! { apt_get update && apt_get install -y --no-install-recommends "${missing[@]}"; }; then
    cat "$log" >&2
    echo "setup: could not install ${missing[*]}" >&2
    exit 1
fi
