//! How the programs get into the kernel: by the agent where it has the right, else by the plugin
//! ([`weft_netlink::bpf`] says why).

use std::fs::Permissions;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use nix::libc::{EACCES, EINVAL, ENOSYS, EPERM};
use weft_host::files;
use weft_netlink::bpf::{self, Array, Bundle, Hook};
use weft_proto::Family;
use weft_proto::names::{BPF_REQUEST_FILE, BPF_SOCKET_FILE};

use super::attach::Slots;
use super::flows::Flows;
use super::kernel::{Mapped, Program};
use super::layout::{Layout, STATE_SIZE, TABLE_BITS};
use super::program::{self, ARRIVAL_SIZE, Maps, Side};

/// What the programs are made for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Variant {
    pub(super) ipv6: bool,
    pub(super) vxlan_port: u16,
    /// The device between the nodes, if it is to have programs.
    pub(super) underlay: Option<u32>,
}

fn layouts(ipv6: bool) -> impl Iterator<Item = Layout> {
    Family::ALL.into_iter().filter(move |family| ipv6 || !family.is_ipv6()).map(Layout::of)
}

/// The state; then for each family two maps and three programs; then those for the device between the
/// nodes.
fn bundle(Variant { ipv6, vxlan_port, underlay }: Variant) -> Bundle {
    let (mut bundle, mut families) = (Bundle::default(), Vec::new());
    let state = bundle.array("weft_state", Array::Mappable, STATE_SIZE, 1);
    for layout in layouts(ipv6) {
        let flows =
            bundle.array("weft_flows", Array::Mappable, layout.entry() as u32, 1 << TABLE_BITS);
        let arrival = bundle.array("weft_arrival", Array::PerProcessor, ARRIVAL_SIZE, 1);
        let maps = Maps { flows, state, arrival };
        bundle.program("weft_take", &program::take(maps, layout, vxlan_port));
        for side in [Side::Pod, Side::Tunnel] {
            bundle.program("weft_learn", &program::learn(maps, layout, side));
        }
        families.extend(underlay.map(|device| (maps, layout, device)));
    }
    for (maps, layout, device) in families {
        let code = program::learn_outer(maps, layout, vxlan_port);
        bundle.attached("weft_outer", &code, device, Hook::Egress);
        let code = program::decapsulate(maps, layout, vxlan_port);
        bundle.attached("weft_decap", &code, device, Hook::Ingress);
    }
    bundle
}

/// The loaded programs.
pub(super) struct Programs {
    /// For each family: the one that takes, and those that learn at a pod and at the tunnel.
    families: Vec<[Program; 3]>,
    /// These keep programs on the device between the nodes.
    attached: Vec<OwnedFd>,
}

impl Programs {
    /// From the descriptors of [`bundle`]. The maps go to `flows`.
    fn new(loaded: Vec<OwnedFd>, ipv6: bool, flows: &Flows) -> io::Result<Self> {
        let mut loaded = loaded.into_iter();
        let mut next = || loaded.next().ok_or_else(|| io::Error::other("a part is missing"));
        let state = Mapped::new(&next()?, STATE_SIZE as usize)?;
        let (mut tables, mut programs) = (Vec::new(), Vec::new());
        for layout in layouts(ipv6) {
            tables.push((layout, next()?));
            let _arrival = next()?;
            programs.push([Program::of(next()?)?, Program::of(next()?)?, Program::of(next()?)?]);
        }
        flows.replace(Some(state), tables);
        Ok(Self { families: programs, attached: loaded.collect() })
    }

    /// Those of the device between the nodes are all there.
    pub(super) fn are_on_underlay(&self) -> bool {
        self.attached.len() == 4 * self.families.len()
    }

    pub(super) fn of(&self, side: Side) -> Slots<&Program> {
        let learn = 1 + usize::from(side == Side::Tunnel);
        [(0, 0), (0, learn), (1, 0), (1, learn)]
            .map(|(family, at)| Some(&self.families.get(family)?[at]))
    }
}

/// How far the programs are.
pub(super) enum Loading {
    Done(Programs),
    /// The plugin loads them when it runs next.
    Asked(Request),
    /// There are none, and why.
    Off(String),
}

impl Loading {
    /// Loads them, or asks for it in `run_dir`.
    pub(super) fn start(variant: Variant, run_dir: Option<&Path>, flows: &Flows) -> Self {
        let (bundle, ipv6) = (bundle(variant), variant.ipv6);
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
        // Not even tried without the right: a seccomp profile may end a process for it.
        let loaded = if may_load(&status) {
            bpf::load(bundle.bytes())
        } else {
            Err(io::Error::from_raw_os_error(EPERM))
        };
        let errno = loaded.as_ref().err().and_then(io::Error::raw_os_error);
        match run_dir.filter(|_| matches!(errno, Some(EPERM | EACCES | ENOSYS))) {
            Some(dir) => Self::Asked(Request { dir: dir.to_owned(), bundle, ipv6, socket: None }),
            None => Self::finish(loaded, ipv6, flows),
        }
    }

    fn finish(loaded: io::Result<Vec<OwnedFd>>, ipv6: bool, flows: &Flows) -> Self {
        let programs = loaded.and_then(|loaded| Programs::new(loaded, ipv6, flows));
        programs.map_or_else(|error| Self::Off(why(&error)), Self::Done)
    }

    /// Takes the plugin's answer, or keeps the request in place. True if there was an answer.
    pub(super) fn poll(&mut self, flows: &Flows) -> bool {
        let Self::Asked(request) = self else { return false };
        let socket = request.socket.as_ref();
        if let Some(loaded) = socket.and_then(|it| bpf::receive(it, request.bundle.bytes())) {
            *self = Self::finish(loaded, request.ipv6, flows);
            return true;
        }
        // A full RUN_DIR has a condition of its own.
        if let Err(error) = request.keep() {
            tracing::debug!(%error, "fast path: cannot ask the plugin");
        }
        false
    }
}

/// What the plugin is to load.
pub(super) struct Request {
    dir: PathBuf,
    bundle: Bundle,
    ipv6: bool,
    socket: Option<UnixDatagram>,
}

impl Request {
    /// Makes what is missing: somebody may empty RUN_DIR, and a plugin may die.
    fn keep(&mut self) -> io::Result<()> {
        let (socket, request) = (self.dir.join(BPF_SOCKET_FILE), self.dir.join(BPF_REQUEST_FILE));
        let is_first = self.socket.is_none();
        if is_first || !socket.exists() {
            let _ = files::remove(&socket);
            self.socket = Some(UnixDatagram::bind(&socket)?);
            std::fs::set_permissions(&socket, Permissions::from_mode(files::PRIVATE))?;
        }
        if is_first || !request.exists() {
            files::replace(&request, self.bundle.bytes(), files::PRIVATE)?;
        }
        Ok(())
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        for name in [BPF_REQUEST_FILE, BPF_SOCKET_FILE] {
            let _ = files::remove(&self.dir.join(name));
        }
    }
}

/// By `/proc/PID/status`.
pub(super) fn may_load(status: &str) -> bool {
    const SYS_ADMIN: u64 = 1 << 21;
    const BPF: u64 = 1 << 39;
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capabilities = effective.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok());
    capabilities.is_some_and(|all| all & (SYS_ADMIN | BPF) != 0)
}

fn why(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(EPERM) => "this host forbids bpf(2)".to_owned(),
        Some(ENOSYS) => "this kernel has no eBPF".to_owned(),
        Some(EINVAL) => "this kernel's eBPF is older than Linux 5.12".to_owned(),
        _ => format!("the kernel took no program: {error}"),
    }
}
