//! Each of the kernel's constants must be defined at most once in the workspace.
//!
//! They belong in a `uapi.rs` file, where the compiler rejects a second definition.

use std::io;
use std::path::{Path, PathBuf};

/// The prefixes of the kernel's names, separated by whitespace.
const KERNEL_PREFIXES: &str = "AF_ CTA_ CTRL_ ETH_P_ ETHTOOL_ FIB_RULE_ FR_ACT_ FRA_ GENL_ IFA_ IFF_
    IFLA_ IN6_ IPCTNL_ IPPROTO_ IPS_ IPT_ IPV4_DEVCONF_ LWTUNNEL_ NDA_ NETCONFA_ NETLINK_ NF_ NFNL
    NFPROTO_ NFQ NFT_ NFTA_ NFUL NHA_ NLA_ NLM_F_ NLMSG NTF_ NUD_ OVS_ RT_SCOPE_ RT_TABLE_ RTA_ RTAX_
    RTEXT_ RTM_ RTN_ RTNH_ RTNLGRP_ RTPROT_ SIOC SO_ SOL_ TC_H_ TCA_ TCPHDR_ WG_CMD_ WGALLOWEDIP_
    WGDEVICE_ WGPEER_ XFRM_ XT_";

/// Returns the name of the constant that `line` defines, if it is a number with a kernel prefix.
fn kernel_constant(line: &str) -> Option<&str> {
    let (name, rest) = line.split_once("const ")?.1.split_once(": ")?;
    let is_number = rest.starts_with(['u', 'i']) || rest.contains("c_");
    let is_kernel = KERNEL_PREFIXES.split_whitespace().any(|prefix| name.starts_with(prefix));
    (is_number && is_kernel).then_some(name)
}

fn find_sources(dir: &Path, found: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in dir.read_dir()? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() && name != "target" && !name.starts_with('.') {
            find_sources(&entry.path(), found)?;
        } else if name.ends_with(".rs") {
            found.push(entry.path());
        }
    }
    Ok(())
}

#[test]
fn kernel_constants_are_defined_once() -> io::Result<()> {
    // The keyword is added at run time, so that the search below does not find this line.
    assert_eq!(kernel_constant(&["pub const", "RTA_DST: u16 = 1;"].join(" ")), Some("RTA_DST"));
    let mut sources = Vec::new();
    find_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), &mut sources)?;
    let (mut listed, mut problems) = (Vec::new(), Vec::new());
    for file in sources {
        let text = std::fs::read_to_string(&file)?;
        if file.ends_with("uapi.rs") {
            listed.push(text);
        } else {
            let names = text.lines().filter_map(kernel_constant);
            problems.extend(names.map(|name| format!("{name} in {}", file.display())));
        }
    }
    assert!(!listed.is_empty(), "found no uapi.rs");
    // A constant of one `uapi.rs` must not be in a list of another.
    for name in listed.iter().flat_map(|text| text.lines().filter_map(kernel_constant)) {
        let has_name = |text: &&String| {
            let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
            let mut words = code.flat_map(|line| line.split([' ', ',', ':', ';']));
            words.any(|word| word == name)
        };
        if listed.iter().filter(has_name).count() > 1 {
            problems.push(format!("{name} in two uapi.rs files"));
        }
    }
    assert!(problems.is_empty(), "define these only in weft_netlink::uapi: {problems:#?}");
    Ok(())
}
