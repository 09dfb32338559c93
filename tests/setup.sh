#!/usr/bin/env bash
# Installs the missing packages (Debian, Ubuntu) and Rust components that the lab and the checks need.
# Never prompts, and does nothing if nothing is missing.
# It enables and starts no service: daemons are only unpacked, for tests/with-packages.
# usage: setup.sh build|lab|test|apps|bench|bpf|fuzz|lint|push|release|scripts|vm|vm-arm64|workflows
#        setup.sh aarch64|x86_64   to cross-compile for that architecture
#        setup.sh packages NAME…   installs these packages
set -euo pipefail
purpose=${1:-test}

missing=()
[ "$purpose" != packages ] || missing=("${@:2}")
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
need_compiler() { # PACKAGE COMMAND LIBRARY
    need "$1" "$2"
    # The static C library is in libc6-dev, which is not always installed with gcc.
    [ "$("$2" -print-file-name=libc.a 2>/dev/null || echo libc.a)" != libc.a ] || missing+=("$3")
}
need_compiler gcc gcc libc6-dev
# For .ci/run.
need make make
case $purpose in
aarch64) need_compiler gcc-aarch64-linux-gnu aarch64-linux-gnu-gcc libc6-dev-arm64-cross ;;
x86_64) need_compiler gcc-x86-64-linux-gnu x86_64-linux-gnu-gcc libc6-dev-amd64-cross ;;
esac
[ "$purpose" != fuzz ] || need g++ g++
[ "$purpose" != push ] || need skopeo skopeo
if [ "$purpose" = lab ] || [ "$purpose" = test ] || [ "$purpose" = bench ]; then
    need iproute2 ip
    need nftables nft
    need iputils-ping ping
fi
if [ "$purpose" = test ] || [ "$purpose" = bench ]; then
    need iptables iptables-nft iptables-legacy
    [ -x /usr/lib/cni/bridge ] || missing+=(containernetworking-plugins)
fi
if [ "$purpose" = bench ]; then
    need valgrind valgrind
    need ethtool ethtool
fi
if [ "$purpose" = bpf ]; then
    need clang-19 clang-19
    need clang-format-19 clang-format-19
    need clang-tidy-19 clang-tidy-19
    need llvm-19 llvm-link-19 llvm-strip-19
    [ -e /usr/include/bpf/bpf_helpers.h ] || missing+=(libbpf-dev)
fi
if [ "$purpose" = workflows ]; then
    need mmdebstrap mmdebstrap
    need slirp4netns slirp4netns
    need iproute2 ip
    need openssl openssl
fi
if [ "$purpose" = test ] || [ "$purpose" = scripts ] || [ "$purpose" = workflows ]; then
    need python3 python3
    # For tests/pypi. Debian ships venv support in a separate package.
    python3 -c 'import ensurepip' 2>/dev/null || missing+=(python3-venv)
    need shellcheck shellcheck
fi
case $purpose in test | release) need dpkg dpkg-deb ;; esac
[ "$purpose" != release ] || need python3 python3
case $purpose in test | release | scripts) need git git ;; esac
if [ "$purpose" = test ]; then
    need procps sysctl
    # The kernel does not load br_netfilter on demand.
    need kmod modprobe
    need conntrack conntrack
    need chromium-headless-shell chromium-headless-shell
    [ -d /usr/share/fonts/truetype/dejavu ] || missing+=(fonts-dejavu-core)
    need tcpdump tcpdump
    need ethtool ethtool
    # An application of the multicast tests.
    need cyclonedds-tools ddsperf
    # For tests/firewall, which runs firewalld and ufw without installing them.
    need dbus-daemon dbus-daemon
    [ -e /usr/share/dbus-1/system.conf ] || missing+=(dbus-system-bus-common)
    for module in dbus firewall gi nftables; do
        [ -d "/usr/lib/python3/dist-packages/$module" ] || missing+=("python3-$module")
    done
    need podman podman
    need crun crun
    need util-linux nsenter unshare setpriv
    need bsdutils script
    # PID 1 of the hosts that test the Debian package.
    need systemd systemctl systemd-analyze
fi
case $purpose in
vm)
    need wireguard-tools wg
    # For kube-proxy in IPVS mode.
    need ipset ipset
    ;;
vm-arm64) need qemu-system-arm qemu-system-aarch64 ;;
esac
case $purpose in
vm*)
    need kmod modprobe depmod
    need xz-utils xz
    ;;
esac
if [ "$purpose" = test ] || [ "$purpose" = vm ] || [ "$purpose" = vm-arm64 ]; then
    # A static busybox, for the image of the podman tests and for the VM's initramfs.
    dpkg-query -W -f '${Status}' busybox-static 2>/dev/null | grep -q ' installed$' || missing+=(busybox-static)
fi

root=()
[ "$(id -u)" -eq 0 ] || root=(sudo)

# A freshly booted machine often runs unattended upgrades, so wait for the apt lock.
apt_get() {
    for _ in {1..150}; do
        "${root[@]}" env LC_ALL=C DEBIAN_FRONTEND=noninteractive apt-get -q "$@" \
            -o Acquire::Retries=5 >>"$log" 2>&1 </dev/null && return
        tail -n 5 "$log" | grep -q 'Could not get lock' || return
        sleep 2
    done
    return 1
}

install_missing_packages() {
    if ! command -v apt-get >/dev/null; then
        echo "setup: apt-get not found (not Debian or Ubuntu); install these packages manually: ${missing[*]}" >&2
        exit 1
    fi
    if [ ${#root[@]} -gt 0 ] && ! command -v sudo >/dev/null; then
        echo "setup: run as root, or install as root: apt-get install ${missing[*]}" >&2
        exit 1
    fi
    echo "setup: installing ${missing[*]}"
    log=$(mktemp)
    # Debian enables and starts the services of a new package, such as podman's, unless a preset disables them.
    presets=(/run/systemd/{system,user}-preset/00-weft-setup-$$.preset)
    trap '"${root[@]}" rm -f "$log" "${presets[@]}"' EXIT
    for preset in "${presets[@]}"; do
        "${root[@]}" install -D -m 644 /dev/stdin "$preset" <<<'disable *'
    done
    if ! { apt_get update && apt_get install -y --no-install-recommends "${missing[@]}"; }; then
        cat "$log" >&2
        echo "setup: could not install ${missing[*]}" >&2
        exit 1
    fi
}
[ ${#missing[@]} -eq 0 ] || install_missing_packages

cache=${WEFT_CACHE:-$HOME/.cache/weft}
unpack() { bash "$(dirname "${BASH_SOURCE[0]}")/unpack-debian" "$@"; }
case $purpose in
test)
    # Their dependencies include polkit, without which firewalld is simpler to run.
    unpack "$cache/firewalls" firewalld ufw
    unpack --missing-dependencies "$cache/daemons" bird2 frr avahi-daemon
    unpack --missing-dependencies "$cache/ssh" openssh-server openssh-client
    # Their sysctls exist only once they are loaded, and a test's host cannot load a module by name.
    # tests/unsupported reports a failure.
    if [ ! -d /proc/sys/net/bridge ] || [ ! -e /proc/sys/net/nf_conntrack_max ]; then
        "${root[@]}" env PATH="$PATH:/usr/sbin:/sbin" modprobe --all --quiet br_netfilter nf_conntrack || :
    fi
    # The agents of all tests keep their state here. In a container, /run is on a disk, and they would
    # report SlowDisk whenever a build or another test keeps that disk busy.
    if [ "$(stat -fc %T /run)" != tmpfs ] && ! mountpoint -q /run/weft-lab; then
        "${root[@]}" mount -t tmpfs -o X-mount.mkdir,mode=755 weft-lab /run/weft-lab ||
            echo "setup: cannot mount a tmpfs at /run/weft-lab, so tests may fail with SlowDisk" >&2
    fi
    ;;
lint)
    # rustup's minimal profile, which the official Rust image has, lacks them.
    { cargo fmt --version && cargo clippy --version; } &>/dev/null || rustup component add rustfmt clippy
    ;;
apps)
    # A cache from before the HTTP/3 benchmark lacks its packages.
    [ -e "$cache/apps/usr/bin/gtlsclient" ] || rm -rf "$cache/apps"
    unpack --missing-dependencies "$cache/apps" redis-server nginx wrk postgresql curl openssl \
        ngtcp2-client ngtcp2-server
    ;;
esac
