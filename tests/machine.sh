#!/usr/bin/env bash
# Functions for scripts that run a machine in namespaces: tests/kubernetes/node and
# tests/engines/host. They read DISK (a directory that survives reboots), NODE (the machine's name),
# ADDRESSES (one per IP family), NETNS (a file) and CGROUP (a name) from the environment.

cgroup_v1_mounts() { # mount points of cgroup v1 hierarchies
    awk '$(NF - 2) == "cgroup" { print $5 }' /proc/self/mountinfo
}

# Enables the cgroup v2 controllers for the children of /sys/fs/cgroup. The kubelet needs them.
delegate_controllers() {
    local root=/sys/fs/cgroup controllers
    controllers=$(sed 's/\</+/g' $root/cgroup.controllers)
    for _ in $(seq 50); do
        # In a container, this cgroup is not the real root (which has no cgroup.type), so it must
        # not contain processes. A process can exit or fork while the others are being moved.
        if [ -e $root/cgroup.type ]; then
            mkdir -p $root/init
            xargs -rn1 <$root/cgroup.procs >$root/init/cgroup.procs 2>/dev/null || :
        fi
        if echo "$controllers" >$root/cgroup.subtree_control 2>/dev/null; then
            return
        fi
    done
    echo "cannot enable the controllers $controllers in $root/cgroup.subtree_control" >&2
    return 1
}

# Runs `SCRIPT init` as PID 1 of new namespaces. The kubelets or container engines of machines that share
# a cgroup would delete each other's containers, so the machine gets its own as the root of its cgroup
# namespace.
power_on() { # SCRIPT
    local leaf=/dev/null
    for hierarchy in $(cgroup_v1_mounts); do
        node_cgroup=$hierarchy/$CGROUP
        mkdir -p "$node_cgroup"
        if [ -e "$node_cgroup/cpuset.cpus" ]; then
            cat "$hierarchy/cpuset.cpus" >"$node_cgroup/cpuset.cpus"
            cat "$hierarchy/cpuset.mems" >"$node_cgroup/cpuset.mems"
        fi
        echo $$ >"$node_cgroup/cgroup.procs"
    done
    if [ "$(stat -fc %T /sys/fs/cgroup)" = cgroup2fs ]; then
        delegate_controllers
        mkdir -p "/sys/fs/cgroup/$CGROUP/init"
        echo $$ >"/sys/fs/cgroup/$CGROUP/cgroup.procs"
        # A cgroup that enables controllers for its children must not contain processes itself. That
        # includes the `unshare` that waits for PID 1.
        leaf=/sys/fs/cgroup/$CGROUP/init/cgroup.procs
    fi
    exec nsenter --net="$NETNS" unshare --cgroup sh -ec 'echo $$ >"$0"; exec "$@"' "$leaf" \
        unshare --fork --kill-child --pid --mount --uts --ipc bash "$1" init
}

# Builds the machine's root file system in $root, except for /usr and /dev.
prepare_root() {
    umask 022
    hostname "$NODE"

    root=$DISK/root
    mkdir -p "$root" "$DISK"/{etc,opt,var/{cache,lib,log,spool,tmp}}
    mount -t tmpfs -o mode=755 "$NODE" "$root"
    mkdir -p "$root"/{dev,etc,old,opt,proc,root,run/lock,sys,tmp,usr,var}
    for link in bin lib lib32 lib64 libx32 sbin; do
        if [ -L "/$link" ]; then
            cp -a "/$link" "$root/$link"
        elif [ -d "/$link" ]; then
            mkdir "$root/$link"
            mount --bind -o ro "/$link" "$root/$link"
        fi
    done
    if [ ! -e "$DISK/etc/machine-id" ]; then
        for file in alternatives group iproute2 ld.so.cache ld.so.conf ld.so.conf.d localtime \
            nsswitch.conf passwd protocols services; do
            [ ! -e "/etc/$file" ] || cp -a "/etc/$file" "$DISK/etc/"
        done
        echo '127.0.0.1 localhost' >"$DISK/etc/hosts"
        for address in ${ADDRESSES//,/ }; do echo "$address $NODE"; done >>"$DISK/etc/hosts"
        echo "$NODE" >"$DISK/etc/hostname"
        : >"$DISK/etc/resolv.conf"
        tr -d - </proc/sys/kernel/random/uuid >"$DISK/etc/machine-id"
        ln -sfn /run "$DISK/var/run"
        ln -sfn /run/lock "$DISK/var/lock"
    fi
    for part in etc opt var; do
        mount --bind "$DISK/$part" "$root/$part"
    done
    mount -t tmpfs -o mode=755 run "$root/run"
    mount -t tmpfs -o mode=1777 tmp "$root/tmp"
    mkdir -p "$root/run/lock" "$root/run/sysctl"
    mount -t proc proc "$root/proc"
    mount -t sysfs sysfs "$root/sys"
    if [ "$(stat -fc %T /sys/fs/cgroup)" = cgroup2fs ]; then
        mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
        sed 's/\</+/g' "$root/sys/fs/cgroup/cgroup.controllers" \
            >"$root/sys/fs/cgroup/cgroup.subtree_control"
    else
        mount -t tmpfs -o mode=755 cgroup "$root/sys/fs/cgroup"
        for hierarchy in $(cgroup_v1_mounts); do
            name=${hierarchy##*/}
            options=$(awk -v at="$hierarchy" '$5 == at { print $NF }' /proc/self/mountinfo | tail -1)
            mkdir "$root/sys/fs/cgroup/$name"
            mount -t cgroup -o "${options#rw,}" "$name" "$root/sys/fs/cgroup/$name"
            # Co-mounted controllers are looked up by their individual names.
            for alias in ${name//,/ }; do
                [ -e "$root/sys/fs/cgroup/$alias" ] || ln -s "$name" "$root/sys/fs/cgroup/$alias"
            done
        done
    fi
    mount -t bpf bpf "$root/sys/fs/bpf" 2>/dev/null || true
}

# Covers a sysctl that applies to the whole host with a file.
fake_sysctl() { # NAME VALUE
    [ -e "/proc/sys/$1" ] || return 0
    echo "$2" >"$root/run/sysctl/${1##*/}"
    mount --bind "$root/run/sysctl/${1##*/}" "$root/proc/sys/$1"
}

# Makes $root the root directory, and sends all further output to /var/log/node.log.
enter_root() {
    # Every start gets a new boot ID.
    fake_sysctl kernel/random/boot_id "$(cat /proc/sys/kernel/random/uuid)"
    cd "$root" || exit
    pivot_root . old
    exec </dev/null >>/var/log/node.log 2>&1
    umount -l /old
    rmdir /old
    mount --make-rshared /
    echo "boot $(cat /proc/sys/kernel/random/boot_id) at $(date -u +%FT%TZ)"
}
