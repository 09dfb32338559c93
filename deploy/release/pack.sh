#!/usr/bin/env bash
# Packs programs and their image, once they are built, with all else that a version consists of.
# The same programs give the same bytes, whenever and wherever.
# usage: deploy/release/pack.sh DIRECTORY ARCH=PROGRAMS...
#   DIRECTORY has the image already, as weft-image-VERSION.tar, and the licences of what is in the
#   programs, as weft-VERSION-licences.txt
#   IMAGE=ghcr.io/OWNER/weft   where the image will be pulled from; manifest and chart then name
#                              its digest as well. An image that is loaded by hand has none
#   SOURCE=https://github.com/OWNER/weft   where the pages are that alerts lead to
set -euo pipefail
out=$(realpath "$1")
shift
programs=()
for one in "$@"; do programs+=("${one%%=*}=$(realpath "${one#*=}")"); done
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
version=$(bash deploy/release/version)
export LC_ALL=C TZ=UTC SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-0}
umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

archive() { # FILE DIRECTORY: a directory of $work, without a trace of who packed it
    tar -C "$work" -c "$2" --sort=name --format=ustar --owner=0 --group=0 --numeric-owner \
        --mode=u=rwX,go=rX --mtime="@$SOURCE_DATE_EPOCH" | gzip -9n >"$out/$1"
}

# The manifests, with the image's name.
image=localhost/weft:$version
if [ -n "${IMAGE:-}" ]; then
    digest=$(tar -xOf "$out/weft-image-$version.tar" index.json | grep -o 'sha256:[0-9a-f]*')
    image=$IMAGE:$version@$digest
fi
manifest() { # FILE NEW
    sed "s|^\( *image: \).*|\1$image|; s|-f $1|-f $2|; s|-k ${1%/*}$|-f $2|" \
        "$1" >"$out/$2"
    grep -q "image: $image$" "$out/$2"
}
manifest deploy/daemonset.yaml weft.yaml
manifest deploy/cleanup/daemonset.yaml weft-cleanup.yaml
cp deploy/alerts.yaml "$out/weft-alerts.yaml"
# With addresses in front, nobody needs to be told how to put them there.
[ -z "${SOURCE:-}" ] ||
    sed -i "/^#$/,/^# *sed /d; s|runbook_url: docs/|runbook_url: $SOURCE/blob/v$version/docs/|" \
        "$out/weft-alerts.yaml"

cp deploy/dashboard.json "$out/weft-dashboard.json"
cp deploy/kubectl-weft "$out/kubectl-weft"

# The chart renders these.
cp -rL deploy/chart/weft "$work/weft"
cp "$out/weft.yaml" "$work/weft/files/daemonset.yaml"
cp "$out/weft-cleanup.yaml" "$work/weft/files/cleanup.yaml"
cp "$out/weft-alerts.yaml" "$work/weft/files/alerts.yaml"
archive "weft-chart-$version.tgz" weft

for one in "${programs[@]}"; do
    arch=${one%%=*} from=${one#*=}

    directory=weft-$version-linux-$arch
    install -D -t "$work/$directory" "$from/agent" "$from/weft"
    install -m 644 -t "$work/$directory" LICENSE CHANGELOG.md \
        deploy/package/{README,weft.service,weft.default}
    install -m 644 "$out/weft-$version-licences.txt" "$work/$directory/LICENCES-OF-OTHERS"
    archive "$directory.tar.gz" "$directory"

    root=$work/deb-$arch
    install -D -t "$root/usr/lib/weft" "$from/agent" "$from/weft"
    install -D -m 644 -t "$root/usr/lib/systemd/system" deploy/package/weft.service
    install -D -m 644 deploy/package/weft.default "$root/etc/default/weft"
    install -D -m 644 deploy/package/copyright "$root/usr/share/doc/weft/copyright"
    gzip -9n <"$out/weft-$version-licences.txt" >"$root/usr/share/doc/weft/licences-of-others.gz"
    gzip -9n <CHANGELOG.md >"$root/usr/share/doc/weft/NEWS.md.gz"
    mkdir -p "$root/usr/bin" "$root/DEBIAN"
    ln -s ../lib/weft/agent "$root/usr/bin/weft-agent"
    install -t "$root/DEBIAN" deploy/package/{postinst,prerm,postrm}
    echo /etc/default/weft >"$root/DEBIAN/conffiles"
    # Of the files alone: what a directory takes differs between file systems.
    size=$(find "$root/usr" "$root/etc" -type f -printf '%s\n' | awk '{ all += $1 } END { print int(all / 1024) + 1 }')
    cat >"$root/DEBIAN/control" <<END
Package: weft
Version: ${version/-/\~}
Architecture: $arch
Maintainer: The weft authors <weft@localhost>
${SOURCE:+Homepage: $SOURCE
}Installed-Size: $size
Recommends: iproute2
Suggests: podman, nftables
Section: net
Priority: optional
Description: container network for machines of your own
 The agent connects the containers of this machine with those of others, and
 gives them addresses; podman and other runtimes ask for them by the CNI
 plugin that comes with it. "agent lab" runs a whole cluster on one machine, to
 try it. Kubernetes nodes need no package: there, a DaemonSet brings the agent.
END
    find "$root" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +
    # GitHub would make a dot of a `~` in the name of a file, which SHA256SUMS then does not have.
    dpkg-deb --root-owner-group -Zxz --build "$root" "$out/weft_${version}_$arch.deb" >/dev/null
done
(cd "$out" && find . -type f ! -name SHA256SUMS -printf '%P\n' | sort | xargs sha256sum >"$work/sums")
mv "$work/sums" "$out/SHA256SUMS"
