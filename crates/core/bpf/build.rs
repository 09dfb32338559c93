//! Converts the committed eBPF objects to Rust constants, so that the binaries need no ELF parser.

use std::collections::{HashMap, HashSet};
use std::error::Error;
use std::ffi::CStr;
use std::fmt::Write;
use std::path::Path;

use aya_obj::btf::{BtfFeature, BtfKind};
use aya_obj::generated::{BPF_F_MMAPABLE, bpf_insn, bpf_line_info};
use aya_obj::{Function, Map, Object};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const PROGRAMS: [&str; 5] = ["forward", "learn_pod", "learn_tunnel", "learn_outer", "decapsulate"];
/// The name prefixes of the maps and the load-time constants. The compiled code refers to each by its
/// index in this list, which `relocate` in programs.rs resolves.
const SYMBOLS: [&str; 8] =
    [".bss", "peers", "queues", "flows", "records", "connections", "control", ".rodata"];
const CONSTANTS: i32 = 7;

fn main() -> Result<()> {
    if std::env::var("CARGO_CFG_TARGET_ENDIAN")? != "little" {
        return Err("the eBPF objects need a little-endian target".into());
    }
    let mut out = format!("const CONSTANTS: u32 = {CONSTANTS};\n");
    println!("cargo:rerun-if-changed=c");
    for name in ["fastpath", "direct", "first_packet"] {
        let items = convert(Object::parse(&std::fs::read(format!("c/{name}.o"))?)?)?;
        writeln!(out, "pub(crate) mod {name} {{ use super::*; {items} }}")?;
    }
    let items = convert_gateway(Object::parse(&std::fs::read("c/gateway.o")?)?)?;
    writeln!(out, "pub(crate) mod gateway {{ use super::*; {items} }}")?;
    Ok(std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join("object.rs"), out)?)
}

/// Makes the code refer to each map by its index in [`SYMBOLS`]. Returns the maps.
fn number_maps(object: &mut Object) -> Result<HashMap<String, Map>> {
    let maps = std::mem::take(&mut object.maps);
    let symbols = maps.iter().filter_map(|(name, map)| {
        let (_, number) =
            SYMBOLS.into_iter().zip(0..).find(|(prefix, _)| name.starts_with(prefix))?;
        Some((name.as_str(), number, map))
    });
    object.relocate_maps(symbols, &HashSet::new())?;
    Ok(maps)
}

/// Returns a Rust constant for each program of an object that has neither maps nor IP families.
fn convert_gateway(mut object: Object) -> Result<String> {
    number_maps(&mut object)?;
    let btf = object.btf.as_ref().ok_or("the object has no BTF")?.to_bytes();
    let mut out = String::new();
    for name in ["leaving", "arriving", "oversized"] {
        let function = &object.functions[&object.programs[name].function_key()];
        let (name, spec) = (name.to_uppercase(), program_spec(function, &btf)?);
        writeln!(out, "pub(crate) const {name}: ProgramSpec<'static> = {spec};")?;
    }
    Ok(out)
}

/// Returns the Rust constants for one object of the fast path.
fn convert(mut object: Object) -> Result<String> {
    let maps = number_maps(&mut object)?;
    // Linux 5.11 has functions and data sections in BTF, but none of the later kinds.
    let is_supported =
        |it| matches!(it, BtfFeature::Func | BtfFeature::FuncGlobal | BtfFeature::DataSec);
    let btf =
        object.fixup_and_sanitize_btf(|| Some(is_supported))?.ok_or("the object has no BTF")?;

    let btf_bytes = btf.to_bytes();
    let mut out = format!("pub(crate) const BTF: &[u8] = &{btf_bytes:?};\n");
    // The programs access the state as a global variable, which needs no lookup.
    let [key_type, _] = btf_types(&maps["flows_v4"])?;
    let state_types = [key_type, btf.id_by_type_name_kind("state", BtfKind::Struct)?];
    let state = map_spec(&maps[".bss"], BPF_F_MMAPABLE, state_types);
    let mut shared = format!("state: {state},");
    for name in ["peers", "queues"] {
        let map = &maps[name];
        write!(shared, "{name}: {},", map_spec(map, map.map_flags(), btf_types(map)?))?;
    }
    writeln!(out, "pub(crate) const SHARED: SharedMaps = SharedMaps {{ {shared} }};")?;
    for family in ["v4", "v6"] {
        let fields = |names: &[&str]| struct_fields(&object, &maps, &btf_bytes, family, names);
        let (constant, common) =
            (family.to_uppercase(), fields(&["flows", "records"])? + &fields(&PROGRAMS)?);
        writeln!(
            out,
            "pub(crate) static {constant}: FamilyObjects = FamilyObjects {{ {common} }};"
        )?;
        if maps.contains_key("connections_v4") {
            let table = fields(&["connections", "control", "export"])?;
            writeln!(
                out,
                "pub(crate) static TABLE_{constant}: TableObjects = TableObjects {{ {table} }};"
            )?;
        }
    }
    Ok(out)
}

/// Returns a struct field for each of the named maps and programs of one family.
fn struct_fields(
    object: &Object,
    maps: &HashMap<String, Map>,
    btf: &[u8],
    family: &str,
    names: &[&str],
) -> Result<String> {
    let mut out = String::new();
    for name in names {
        let symbol = format!("{name}_{family}");
        if let Some(map) = maps.get(&symbol) {
            writeln!(out, "{name}: {},", map_spec(map, map.map_flags(), btf_types(map)?))?;
        } else {
            let function = &object.functions[&object.programs[&symbol].function_key()];
            writeln!(out, "{name}: {},", program_spec(function, btf)?)?;
        }
    }
    Ok(out)
}

fn btf_types(map: &Map) -> Result<[u32; 2]> {
    match map {
        Map::Btf(map) => Ok([map.def.btf_key_type_id, map.def.btf_value_type_id]),
        Map::Legacy(_) => Err("a map is defined without BTF".into()),
    }
}

fn map_spec(map: &Map, flags: u32, btf_types: [u32; 2]) -> String {
    format!(
        "MapSpec {{ map_type: {}, value_size: {}, max_entries: {}, flags: {flags}, \
         btf_types: {btf_types:?} }}",
        map.map_type(),
        map.value_size(),
        map.max_entries(),
    )
}

/// Fails if the function reads a load-time constant in a way that `relocate` cannot resolve.
fn check_constant_loads(function: &Function) -> Result<()> {
    const BPF_LD_IMM64: u8 = 0x18;
    const BPF_LDX_MEM_DW: u8 = 0x79;
    for [address, offset, load] in function.instructions.windows(3).filter_map(<[_]>::first_chunk) {
        let is_constant =
            address.code == BPF_LD_IMM64 && address.src_reg() != 0 && address.imm == CONSTANTS;
        let is_field_load = (offset.imm, load.code) == (0, BPF_LDX_MEM_DW)
            && [load.dst_reg(), load.src_reg()] == [address.dst_reg(); 2];
        if is_constant && !is_field_load {
            return Err(format!("{} reads .rodata without CONFIG()", function.name).into());
        }
    }
    Ok(())
}

fn program_spec(function: &Function, btf: &[u8]) -> Result<String> {
    check_constant_loads(function)?;
    let code: Vec<_> = function.instructions.iter().map(encode_instruction).collect();
    let btf_type = function.func_info.func_info[0].type_id;
    let lines = source_lines(&function.line_info.line_info, btf)?;
    Ok(format!("ProgramSpec {{ code: &{code:?}, btf_type: {btf_type}, lines: &[{lines}] }}"))
}

fn encode_instruction(instruction: &bpf_insn) -> Vec<u8> {
    let head = [instruction.code, instruction.src_reg() << 4 | instruction.dst_reg()];
    [&head[..], &instruction.off.to_le_bytes(), &instruction.imm.to_le_bytes()].concat()
}

/// Returns one `SourceLine` for each line. A record per expression would not fit in a bundle.
fn source_lines(records: &[bpf_line_info], btf: &[u8]) -> Result<String> {
    let number = |record: &bpf_line_info| (record.line_col >> 10) as usize;
    let mut records: Vec<_> = records.iter().filter(|record| number(record) != 0).collect();
    records.dedup_by_key(|record| (record.file_name_off, number(record)));
    let mut out = String::new();
    for record @ bpf_line_info { insn_off, file_name_off, line_col, .. } in records {
        let path = Path::new("c").join(btf_string(btf, *file_name_off)?);
        let source = std::fs::read_to_string(&path)?;
        let text = source.lines().nth(number(record) - 1).unwrap_or_default().trim();
        write!(
            out,
            "SourceLine {{ instruction: {insn_off}, file_name: {file_name_off}, \
             position: {line_col}, text: {text:?} }},"
        )?;
    }
    Ok(out)
}

fn btf_string(btf: &[u8], offset: u32) -> Result<&str> {
    // The header has its own length, and the offset of the strings after it.
    let field = |at: usize| btf[at..at + 4].try_into().map(u32::from_le_bytes);
    let start = field(4)? + field(16)? + offset;
    Ok(CStr::from_bytes_until_nul(&btf[start as usize..])?.to_str()?)
}
