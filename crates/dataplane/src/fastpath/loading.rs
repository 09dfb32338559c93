//! Loads the programs: in the agent if it has the capability, otherwise through the CNI plugin (see
//! [`weft_netlink::bpf`] for why).

use std::fs::Permissions;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use nix::libc::{EACCES, EINVAL, ENOSYS, EPERM};
use weft_host::files;
use weft_netlink::bpf::{self, ArrayKind, Bundle, TcxHook};
use weft_proto::Family;
use weft_proto::names::{BPF_REQUEST_FILE, BPF_SOCKET_FILE};

use super::attach::Slots;
use super::flows::Flows;
use super::kernel::{MappedArray, Program};
use super::layout::{Layout, STATE_SIZE, TABLE_BITS};
use super::program::{self, ARRIVAL_SIZE, Maps, Side};

/// The parameters for which the fast path's eBPF programs are generated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProgramConfig {
    pub(super) ipv6: bool,
    pub(super) vxlan_port: u16,
    /// The ifindex of the uplink, if programs should be attached to it.
    pub(super) uplink: Option<u32>,
}

fn layouts(ipv6: bool) -> impl Iterator<Item = Layout> {
    Family::ALL.into_iter().filter(move |family| ipv6 || !family.is_ipv6()).map(Layout::of)
}

/// Builds the bundle of all eBPF maps and programs of the fast path. Its order is: the shared
/// state, two maps and three programs for each family, then the programs for the uplink.
fn build_bundle(ProgramConfig { ipv6, vxlan_port, uplink }: ProgramConfig) -> Bundle {
    let (mut bundle, mut families) = (Bundle::default(), Vec::new());
    let state = bundle.add_array("weft_state", ArrayKind::Mappable, STATE_SIZE, 1);
    for layout in layouts(ipv6) {
        let flows = bundle.add_array(
            "weft_flows",
            ArrayKind::Mappable,
            layout.entry_len() as u32,
            1 << TABLE_BITS,
        );
        let arrival = bundle.add_array("weft_arrival", ArrayKind::PerCpu, ARRIVAL_SIZE, 1);
        let maps = Maps { flows, state, arrival };
        bundle.add_program("weft_take", &program::forward(maps, layout, vxlan_port));
        for side in [Side::Pod, Side::Tunnel] {
            bundle.add_program("weft_learn", &program::learn(maps, layout, side));
        }
        families.extend(uplink.map(|device| (maps, layout, device)));
    }
    for (maps, layout, device) in families {
        let code = program::learn_outer(maps, layout, vxlan_port);
        bundle.add_tcx_program("weft_outer", &code, device, TcxHook::Egress);
        let code = program::decapsulate(maps, layout, vxlan_port);
        bundle.add_tcx_program("weft_decap", &code, device, TcxHook::Ingress);
    }
    bundle
}

/// The loaded eBPF programs of the fast path.
pub(super) struct Programs {
    /// For each family: the `forward` program, and the `learn` programs for pods and for the
    /// tunnel.
    families: Vec<[Program; 3]>,
    /// The programs and tcx links on the uplink, which stay attached while these are open.
    uplink_fds: Vec<OwnedFd>,
}

impl Programs {
    /// Takes the descriptors of the loaded eBPF maps and programs, in the order of
    /// [`build_bundle`], and passes the maps to `flows`.
    fn new(loaded: Vec<OwnedFd>, ipv6: bool, flows: &Flows) -> io::Result<Self> {
        let mut loaded = loaded.into_iter();
        let mut next = || {
            loaded
                .next()
                .ok_or_else(|| io::Error::other("a descriptor of the eBPF bundle is missing"))
        };
        let state = MappedArray::new(&next()?, STATE_SIZE as usize)?;
        let (mut tables, mut programs) = (Vec::new(), Vec::new());
        for layout in layouts(ipv6) {
            tables.push((layout, next()?));
            let _arrival = next()?;
            programs.push([
                Program::from_fd(next()?)?,
                Program::from_fd(next()?)?,
                Program::from_fd(next()?)?,
            ]);
        }
        flows.replace(Some(state), tables);
        Ok(Self { families: programs, uplink_fds: loaded.collect() })
    }

    /// Returns whether all programs for the uplink are attached.
    pub(super) fn are_on_uplink(&self) -> bool {
        self.uplink_fds.len() == 4 * self.families.len()
    }

    pub(super) fn for_side(&self, side: Side) -> Slots<&Program> {
        let learn = 1 + usize::from(side == Side::Tunnel);
        [(0, 0), (0, learn), (1, 0), (1, learn)]
            .map(|(family, at)| Some(&self.families.get(family)?[at]))
    }
}

/// The progress of loading the fast path's eBPF programs.
pub(super) enum LoadState {
    Loaded(Programs),
    /// The CNI plugin will load the programs at its next invocation.
    Requested(LoadRequest),
    /// No programs are loaded, for the given reason.
    Off(String),
}

impl LoadState {
    /// Loads the eBPF programs or, if that is not permitted, leaves a request in `run_dir` for the
    /// CNI plugin to load them.
    pub(super) fn start(config: ProgramConfig, run_dir: Option<&Path>, flows: &Flows) -> Self {
        let (bundle, ipv6) = (build_bundle(config), config.ipv6);
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
        // Do not even try without the capability, because a seccomp profile may kill the process.
        let loaded = if has_bpf_capability(&status) {
            bpf::load(bundle.bytes())
        } else {
            Err(io::Error::from_raw_os_error(EPERM))
        };
        let errno = loaded.as_ref().err().and_then(io::Error::raw_os_error);
        match run_dir.filter(|_| matches!(errno, Some(EPERM | EACCES | ENOSYS))) {
            Some(dir) => {
                Self::Requested(LoadRequest { dir: dir.to_owned(), bundle, ipv6, socket: None })
            }
            None => Self::finish(loaded, ipv6, flows),
        }
    }

    fn finish(loaded: io::Result<Vec<OwnedFd>>, ipv6: bool, flows: &Flows) -> Self {
        let programs = loaded.and_then(|loaded| Programs::new(loaded, ipv6, flows));
        programs.map_or_else(|error| Self::Off(describe_load_error(&error)), Self::Loaded)
    }

    /// Receives the CNI plugin's reply to the request to load the eBPF programs, or else keeps the
    /// request in place. Returns true on a reply.
    pub(super) fn poll(&mut self, flows: &Flows) -> bool {
        let Self::Requested(request) = self else { return false };
        let socket = request.socket.as_ref();
        if let Some(loaded) = socket.and_then(|it| bpf::receive(it, request.bundle.bytes())) {
            *self = Self::finish(loaded, request.ipv6, flows);
            return true;
        }
        // Debug level is enough, because a full `RUN_DIR` raises its own condition.
        if let Err(error) = request.ensure_files() {
            tracing::debug!(%error, "fast path: cannot write the eBPF load request for the CNI plugin");
        }
        false
    }
}

/// A pending request that the CNI plugin load the eBPF maps and programs for the agent.
pub(super) struct LoadRequest {
    dir: PathBuf,
    bundle: Bundle,
    ipv6: bool,
    socket: Option<UnixDatagram>,
}

impl LoadRequest {
    /// Creates the file that asks the CNI plugin to load the eBPF programs, and the socket for its
    /// reply, if they are missing. `RUN_DIR` may have been emptied, or a plugin process may have
    /// died after taking the request.
    fn ensure_files(&mut self) -> io::Result<()> {
        let (socket, request) = (self.dir.join(BPF_SOCKET_FILE), self.dir.join(BPF_REQUEST_FILE));
        let is_first = self.socket.is_none();
        if is_first || !socket.exists() {
            let _ = files::remove(&socket);
            self.socket = Some(UnixDatagram::bind(&socket)?);
            std::fs::set_permissions(&socket, Permissions::from_mode(files::PRIVATE_MODE))?;
        }
        if is_first || !request.exists() {
            files::replace(&request, self.bundle.bytes(), files::PRIVATE_MODE)?;
        }
        Ok(())
    }
}

impl Drop for LoadRequest {
    fn drop(&mut self) {
        for name in [BPF_REQUEST_FILE, BPF_SOCKET_FILE] {
            let _ = files::remove(&self.dir.join(name));
        }
    }
}

/// Returns whether `status`, the text of `/proc/PID/status`, shows a capability that allows bpf(2).
pub(super) fn has_bpf_capability(status: &str) -> bool {
    const CAP_SYS_ADMIN_BIT: u64 = 1 << 21;
    const CAP_BPF_BIT: u64 = 1 << 39;
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capabilities = effective.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok());
    capabilities.is_some_and(|all| all & (CAP_SYS_ADMIN_BIT | CAP_BPF_BIT) != 0)
}

fn describe_load_error(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(EPERM) => "this host forbids bpf(2)".to_owned(),
        Some(ENOSYS) => "this kernel has no eBPF".to_owned(),
        Some(EINVAL) => "this kernel's eBPF is older than Linux 5.12".to_owned(),
        _ => format!("failed to load the eBPF programs: {error}"),
    }
}
