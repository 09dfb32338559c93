//! Reads a binary's runtime requirements from its ELF headers.

/// The CPU architecture of a binary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arch {
    /// 64-bit x86.
    X86_64,
    /// 64-bit Arm.
    Aarch64,
}

impl Arch {
    /// Returns the architecture's name in OCI images.
    pub fn oci(self) -> &'static str {
        match self {
            Self::X86_64 => "amd64",
            Self::Aarch64 => "arm64",
        }
    }
}

const PT_LOAD: u32 = 1;
const PT_INTERP: u32 = 3;
/// The largest page size of arm64 kernels. A Raspberry Pi 5 uses 16 KiB pages, and some servers 64
/// KiB.
const MAX_PAGE_SIZE: u64 = 64 << 10;

/// Returns the architecture of a static Linux binary, or the reason why it cannot be used in the
/// image.
pub fn inspect(bytes: &[u8]) -> Result<Arch, String> {
    let truncated = || "the ELF header is truncated; build it again".to_owned();
    if bytes.get(..6) != Some(b"\x7fELF\x02\x01") {
        return Err("not a 64-bit little-endian ELF binary; build it for Linux".to_owned());
    }
    let arch = match u16_at(bytes, 18).ok_or_else(truncated)? {
        62 => Arch::X86_64,
        183 => Arch::Aarch64,
        other => {
            return Err(format!("ELF machine {other} is not supported (x86_64 and aarch64 are)"));
        }
    };
    let table =
        usize::try_from(u64_at(bytes, 32).ok_or_else(truncated)?).map_err(|_| truncated())?;
    let entry = usize::from(u16_at(bytes, 54).ok_or_else(truncated)?);
    let count = usize::from(u16_at(bytes, 56).ok_or_else(truncated)?);
    for number in 0..count {
        let at = entry.checked_mul(number).and_then(|offset| table.checked_add(offset));
        let header = at.and_then(|at| bytes.get(at..)).ok_or_else(truncated)?;
        let kind = u32_at(header, 0).ok_or_else(truncated)?;
        if kind == PT_INTERP {
            return Err(
                "it is dynamically linked, and the image has no shared libraries; build it with \
                 `-C target-feature=+crt-static`"
                    .to_owned(),
            );
        }
        if arch == Arch::Aarch64 && kind == PT_LOAD {
            // The kernel maps whole pages, so a segment's file offset and address must be congruent
            // modulo the page size.
            let (file, memory) = (u64_at(header, 8), u64_at(header, 16));
            let (file, memory) = file.zip(memory).ok_or_else(truncated)?;
            if file % MAX_PAGE_SIZE != memory % MAX_PAGE_SIZE {
                let why = "it only starts with 4 KiB memory pages, and many arm64 kernels use larger \
                     ones; link it with `-Clink-arg=-Wl,-z,max-page-size=65536`";
                return Err(why.to_owned());
            }
        }
    }
    Ok(arch)
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_le_bytes(bytes.get(at..at.checked_add(2)?)?.try_into().ok()?))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at.checked_add(4)?)?.try_into().ok()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at.checked_add(8)?)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an ELF file that consists only of headers, with these segment types.
    fn elf_file(machine: u16, segments: &[u32]) -> Vec<u8> {
        let mut out = b"\x7fELF\x02\x01".to_vec();
        out.resize(64, 0);
        out[18..20].copy_from_slice(&machine.to_le_bytes());
        out[32..40].copy_from_slice(&64_u64.to_le_bytes());
        out[54..56].copy_from_slice(&56_u16.to_le_bytes());
        out[56..58].copy_from_slice(&u16::try_from(segments.len()).unwrap().to_le_bytes());
        for kind in segments {
            let mut header = kind.to_le_bytes().to_vec();
            header.resize(56, 0);
            out.extend(header);
        }
        out
    }

    #[test]
    fn accepts_only_static_binaries_of_supported_architectures() {
        assert_eq!(inspect(&elf_file(62, &[1, 2])), Ok(Arch::X86_64));
        assert_eq!(inspect(&elf_file(183, &[1])), Ok(Arch::Aarch64));
        assert!(inspect(&elf_file(62, &[1, PT_INTERP])).unwrap_err().contains("dynamically"));
        assert!(inspect(&elf_file(40, &[])).unwrap_err().contains("machine 40"));
        assert!(inspect(b"#!/bin/sh\n").unwrap_err().contains("not a 64-bit"));
    }

    #[test]
    fn arm64_binaries_must_support_every_page_size() {
        let loaded_at = |machine: u16, address: u64| {
            let mut out = elf_file(machine, &[1]);
            out[64 + 16..64 + 24].copy_from_slice(&address.to_le_bytes());
            inspect(&out)
        };
        assert_eq!(loaded_at(183, 0x40_0000), Ok(Arch::Aarch64));
        assert!(loaded_at(183, 0x40_1000).unwrap_err().contains("max-page-size"));
        assert_eq!(loaded_at(62, 0x40_1000), Ok(Arch::X86_64));
    }

    #[test]
    fn truncated_files_are_errors_not_panics() {
        let whole = elf_file(62, &[1, 2]);
        for length in 0..whole.len() - 52 {
            assert!(inspect(&whole[..length]).is_err(), "{length}");
        }
        let mut far = whole;
        far[32..40].copy_from_slice(&u64::MAX.to_le_bytes());
        assert!(inspect(&far).unwrap_err().contains("truncated"));
    }
}
