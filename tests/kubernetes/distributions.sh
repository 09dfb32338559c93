#!/usr/bin/env bash
# Functions for tests/kubernetes/node, which give a booting node the mounts, sysctls and firewall of a
# distribution. tests/src/kubernetes/distribution.rs has the other facts, and names their sources.

# The command that the kubelet runs under.
kubelet_wrapper=()

# Without its flannel, k3s leaves containerd's CNI directories at their defaults, and does not create them.
imitate_k3s() {
    rmdir --ignore-fail-on-non-empty /opt/cni/bin /opt/cni /etc/cni/net.d /etc/cni
}

# RKE2 configures containerd with k3s's code.
imitate_rke2() {
    imitate_k3s
}

imitate_talos() {
    # Talos bundles a few reference plugins.
    cp -n /usr/lib/cni/{bridge,firewall,host-local,loopback,portmap} /opt/cni/bin/
    # kubeadm's static pods mount these.
    mkdir -p /etc/ssl/certs /usr/libexec/kubernetes/kubelet-plugins/volume/exec
    # Only these two directories of /etc are writable, and a reboot empties the first.
    mount -t tmpfs -o mode=755,nosuid,nodev,noexec cni /etc/cni
    mount --bind /etc/kubernetes /etc/kubernetes
    for path in /etc /usr /; do
        mount -o remount,bind,ro $path
    done
    # The kubelet runs in a container. It cannot create a hostPath in /etc/cni, and what it creates in
    # /opt does not reach the host.
    # shellcheck disable=SC2034
    kubelet_wrapper=(unshare --mount --propagation unchanged sh -ec 'mount --make-slave /opt
        mount -t tmpfs kubelet /opt; mount -o remount,bind,ro /etc/cni; exec "$@"' sh)

    echo 0 | tee /proc/sys/net/ipv4/conf/{all,default}/send_redirects
    echo 1 >/proc/sys/net/ipv6/conf/default/forwarding
    echo 2 >/proc/sys/net/ipv6/conf/default/accept_ra
    echo 50000,50001 >/proc/sys/net/ipv4/ip_local_reserved_ports

    # The ingress firewall, with the default action `block`. The chain `allowed` has the operator's rules:
    # those of docs/ports.md, the API server and the kubelet, and the test workloads' ports.
    nft -f - <<EOF
table inet talos {
    chain allowed {
        ip saddr $ADDRESSES/24 udp dport 6783-6784 accept
        ip saddr ${CLUSTER_CIDRS%,*} tcp dport 6785 accept
        tcp dport { 6443, 10250 } accept
        tcp dport { 8088-8090, 30000-32767 } accept
    }
    chain prerouting {
        type filter hook prerouting priority dstnat - 10
        iifname "lo" accept
        ip daddr != $ADDRESSES accept
        ct state new jump allowed
        ct state new meta l4proto { tcp, udp } drop
    }
    chain ingress {
        type filter hook input priority mangle + 10; policy drop
        iifname "lo" accept
        ct state established,related accept
        ct state invalid drop
        meta l4proto { icmp, ipv6-icmp } limit rate 5/second accept
        ip saddr { $CLUSTER_CIDRS } ip daddr { $CLUSTER_CIDRS } accept
        jump allowed
    }
}
EOF
}
