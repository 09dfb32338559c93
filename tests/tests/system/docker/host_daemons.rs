//! The Debian package beside the daemons of an ordinary server, with their default settings.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::ensure;
use weft_tests::engines::{ENGINE_TIMEOUT, Host};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::systemd_hosts::{
    DATABASE_IP, start_application, start_hosts, start_stream, wait_status_ok, wait_success,
};

const HAS_DEFAULT_ROUTE: &str = "ip route show default | grep eth0";

/// Starts D-Bus, and removes the uplink's address, so that a daemon must configure it. Returns that address.
fn release_uplink(host: &Host) -> Result<String> {
    host.sh("systemd-sysusers; systemctl start dbus.socket dbus")?;
    let address = host.sh("ip -4 -brief address show eth0 | awk '{ print $3 }'")?;
    host.sh("ip -4 address flush eth0")?;
    Ok(address)
}

fn start_networkd(cluster: &Cluster, host: &Host) -> Result {
    let (address, gateway) = (release_uplink(host)?, cluster.plan.gateway);
    let unit = format!("[Match]\nName=eth0\n[Network]\nAddress={address}\nGateway={gateway}\n");
    host.write("/etc/systemd/network/50-lan.network", unit)?;
    host.sh("systemctl start systemd-networkd")?;
    wait_success(host, HAS_DEFAULT_ROUTE)
}

fn start_network_manager(cluster: &Cluster, host: &Host) -> Result {
    let (address, gateway) = (release_uplink(host)?, cluster.plan.gateway);
    host.sh(&format!(
        "systemctl start NetworkManager
        nmcli connection add type ethernet con-name lan ifname eth0 ip4 {address} gw4 {gateway} \
            ipv6.method ignore"
    ))?;
    wait_success(host, "nmcli connection up lan")
}

/// Waits until most packets of a busy connection from `web` to `db` bypass the host's IP forwarding.
fn wait_fast_path(host: &Host) -> Result {
    const REQUESTS: u64 = 500;
    let count_forwarded = || -> Result<u64> {
        Ok(host.sh("nstat -asz IpForwDatagrams | awk '/^Ip/ { print $2 }'")?.parse()?)
    };
    let web = host.container_netns("web")?;
    wait_until("the fast path", ENGINE_TIMEOUT, || {
        let before = count_forwarded()?;
        let mut stream = web.run(|| TcpStream::connect((DATABASE_IP, 7)))??;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        for _ in 0..REQUESTS {
            stream.write_all(b"?")?;
            stream.read_exact(&mut [0])?;
        }
        let forwarded = count_forwarded()? - before;
        ensure!(forwarded < REQUESTS / 2, "{forwarded} packets; {}", host.sh("agent status")?);
        Ok(true)
    })
    .map(drop)
}

#[test]
fn a_connection_survives_networkd_network_manager_and_cable_flaps() -> Result {
    let (cluster, hosts) = start_hosts::<2>()?;
    let [one, two] = &hosts;
    start_networkd(&cluster, one)?;
    start_network_manager(&cluster, two)?;
    start_application(&cluster, &hosts)?;
    let stream = start_stream(&hosts)?;
    let wait_traffic = || {
        let before = stream.echoed();
        one.wait_answer("web", "db", 80, "db")?;
        wait_until("the open connection", ENGINE_TIMEOUT, || Ok(stream.echoed() > before))
    };
    for (host, command) in [
        (one, "systemctl restart systemd-networkd"),
        (one, "networkctl reconfigure eth0"),
        (two, "nmcli connection up lan"),
        (two, "systemctl restart NetworkManager"),
    ] {
        host.sh(command)?;
        wait_traffic()?;
    }
    // networkd removes the address together with the carrier.
    for _ in 0..3 {
        cluster.node(1).cut()?;
        wait_success(one, "! ip -4 address show eth0 | grep inet")?;
        cluster.node(1).heal()?;
        wait_traffic()?;
    }
    stream.stop()?;
    for host in &hosts {
        let status = host.sh("agent status || true")?;
        ensure!(!status.contains("KernelFight"), "{status}");
        wait_status_ok(host)?;
    }
    Ok(())
}

#[test]
fn nftables_service_is_reported_until_it_is_fixed_and_lldpd_keeps_the_fast_path() -> Result {
    let (cluster, hosts) = start_hosts::<1>()?;
    let [host] = &hosts;
    host.sh("systemctl start nftables; systemctl restart docker")?;
    host.sh("systemd-sysusers --inline 'u _lldpd'; systemctl start lldpd")?;
    start_application(&cluster, &hosts)?;
    wait_success(host, "ss --packet --processes | grep 'weft.*lldpd'")?;
    wait_fast_path(host)?;

    let stream = start_stream(&hosts)?;
    host.sh("systemctl reload nftables")?;
    wait_success(host, "agent status | grep RulesetFlushed && nft list table inet weft")?;
    // These are the steps in docs/conditions.md. Without the agent, no repair can hide a flush.
    host.write("/etc/systemd/system/nftables.service.d/override.conf", "[Service]\nExecStop=\n")?;
    host.sh(
        r"sed -i 's/^flush ruleset$/table inet filter\ndelete table inet filter/' /etc/nftables.conf
        systemctl daemon-reload
        systemctl stop weft
        systemctl reload nftables
        systemctl restart nftables
        nft list table inet weft",
    )?;
    stream.stop().map(drop)
}

#[test]
#[ignore = "slow: run by make test-engines"]
fn dhcpcd_on_all_interfaces_is_named() -> Result {
    let (cluster, hosts) = start_hosts::<1>()?;
    let [host] = &hosts;
    start_application(&cluster, &hosts)?;
    host.sh("systemd-sysusers --inline 'u dhcpcd - - /usr/lib/dhcpcd'
        systemd-run dhcpcd --nobackground --nodev --denyinterfaces 'eth0 veth* docker*'")?;
    wait_success(host, "agent status | grep 'denyinterfaces weft'")?;
    host.wait_answer("web", "db", 80, "db")
}

#[test]
#[ignore = "changes the whole kernel: run by make test-host-vm"]
fn in_a_vm_with_udev_apparmor_and_cgroup_v2_the_fast_path_is_on() -> Result {
    let (cluster, hosts) = start_hosts::<1>()?;
    let [host] = &hosts;
    host.sh("systemctl start systemd-udevd; udevadm trigger --settle --action add --subsystem-match net")?;
    start_networkd(&cluster, host)?;
    start_application(&cluster, &hosts)?;
    ensure!(host.docker(&["info", "--format", "{{.CgroupVersion}}"])? == "2");
    let profile = host.docker(&["exec", "web", "cat", "/proc/1/attr/current"])?;
    ensure!(profile == "docker-default (enforce)", "{profile}");
    wait_success(host, "udevadm info /sys/class/net/weft-vx | grep ID_NET_LINK_FILE")?;
    wait_fast_path(host)?;
    wait_status_ok(host)
}
