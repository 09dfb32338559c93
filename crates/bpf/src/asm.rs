//! A minimal eBPF assembler with labels.

use std::collections::BTreeMap;

/// An eBPF register. `R0` holds return values, `R1` to `R5` hold arguments, `R6` to `R9` are
/// preserved across calls, and `R10` is the frame pointer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reg(u8);

pub(crate) const R0: Reg = Reg(0);
pub(crate) const R1: Reg = Reg(1);
pub(crate) const R2: Reg = Reg(2);
pub(crate) const R3: Reg = Reg(3);
pub(crate) const R4: Reg = Reg(4);
pub(crate) const R5: Reg = Reg(5);
pub(crate) const R6: Reg = Reg(6);
pub(crate) const R7: Reg = Reg(7);
pub(crate) const R8: Reg = Reg(8);
pub(crate) const R9: Reg = Reg(9);
pub(crate) const R10: Reg = Reg(10);

/// A register or an immediate value.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Operand {
    Reg(Reg),
    Imm(i32),
}

impl From<Reg> for Operand {
    fn from(reg: Reg) -> Self {
        Self::Reg(reg)
    }
}

impl From<i32> for Operand {
    fn from(imm: i32) -> Self {
        Self::Imm(imm)
    }
}

/// The width of a load or store, in bytes.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
pub(crate) enum Size {
    B1 = 0x10,
    B2 = 0x08,
    B4 = 0x00,
    B8 = 0x18,
}

/// An ALU operation.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
pub(crate) enum Alu {
    Add = 0x00,
    Sub = 0x10,
    Mul = 0x20,
    Or = 0x40,
    And = 0x50,
    Shr = 0x70,
    Xor = 0xa0,
    Mov = 0xb0,
}

/// The condition of a jump. Comparisons are unsigned.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
pub(crate) enum If {
    Equal = 0x10,
    Greater = 0x20,
    AtLeast = 0x30,
    /// Any of the given bits is set (`BPF_JSET`).
    AnyBit = 0x40,
    NotEqual = 0x50,
    Less = 0xa0,
}

const BPF_LDX_MEM: u8 = 0x61;
const BPF_STX_MEM: u8 = 0x63;
const BPF_ST_MEM: u8 = 0x62;
const BPF_STX_ATOMIC: u8 = 0xc3;
const BPF_ALU64: u8 = 0x07;
const BPF_END_TO_BE: u8 = 0xdc;
const BPF_JMP: u8 = 0x05;
const BPF_X: u8 = 0x08;
const BPF_LD_IMM64: u8 = 0x18;
const BPF_JMP_CALL: u8 = 0x85;
const BPF_JMP_EXIT: u8 = 0x95;
/// Source registers that make a 64-bit immediate refer to a map, or to its first value.
const BPF_PSEUDO_MAP_FD: u8 = 1;
const BPF_PSEUDO_MAP_VALUE: u8 = 2;

/// A program under construction.
#[derive(Default)]
pub(crate) struct Asm {
    code: Vec<[u8; 8]>,
    labels: BTreeMap<&'static str, usize>,
    jumps: Vec<(usize, &'static str)>,
}

impl Asm {
    fn push(&mut self, code: u8, to: Reg, from: u8, offset: i16, imm: i32) -> &mut Self {
        let [o0, o1] = offset.to_ne_bytes();
        let [n0, n1, n2, n3] = imm.to_ne_bytes();
        let regs = if cfg!(target_endian = "little") { from << 4 | to.0 } else { to.0 << 4 | from };
        self.code.push([code, regs, o0, o1, n0, n1, n2, n3]);
        self
    }

    fn push_operand(&mut self, code: u8, to: Reg, value: Operand, offset: i16) -> &mut Self {
        match value {
            Operand::Reg(reg) => self.push(code | BPF_X, to, reg.0, offset, 0),
            Operand::Imm(imm) => self.push(code, to, 0, offset, imm),
        }
    }

    pub(crate) fn alu(&mut self, op: Alu, to: Reg, value: impl Into<Operand>) -> &mut Self {
        self.push_operand(BPF_ALU64 | op as u8, to, value.into(), 0)
    }

    /// Truncates a register to its low `bits` bits, and converts it to network byte order.
    pub(crate) fn network_order(&mut self, reg: Reg, bits: i32) -> &mut Self {
        self.push(BPF_END_TO_BE, reg, 0, 0, bits)
    }

    pub(crate) fn mov(&mut self, to: Reg, value: impl Into<Operand>) -> &mut Self {
        self.alu(Alu::Mov, to, value)
    }

    /// Sets `to` to the address `base + offset`.
    pub(crate) fn address(&mut self, to: Reg, base: Reg, offset: i16) -> &mut Self {
        self.mov(to, base).alu(Alu::Add, to, i32::from(offset))
    }

    pub(crate) fn load(&mut self, size: Size, to: Reg, base: Reg, offset: i16) -> &mut Self {
        self.push(BPF_LDX_MEM | size as u8, to, base.0, offset, 0)
    }

    pub(crate) fn store(&mut self, size: Size, base: Reg, offset: i16, from: Reg) -> &mut Self {
        self.push(BPF_STX_MEM | size as u8, base, from.0, offset, 0)
    }

    pub(crate) fn store_imm(&mut self, size: Size, base: Reg, offset: i16, imm: i32) -> &mut Self {
        self.push(BPF_ST_MEM | size as u8, base, 0, offset, imm)
    }

    /// Atomically adds `from` to the 64-bit value at `base + offset`.
    pub(crate) fn atomic_add(&mut self, base: Reg, offset: i16, from: Reg) -> &mut Self {
        self.push(BPF_STX_ATOMIC | Size::B8 as u8, base, from.0, offset, 0)
    }

    fn push_imm64(&mut self, to: Reg, kind: u8, [low, high]: [i32; 2]) -> &mut Self {
        self.push(BPF_LD_IMM64, to, kind, 0, low).push(0, Reg(0), 0, 0, high)
    }

    pub(crate) fn load_imm64(&mut self, to: Reg, value: u64) -> &mut Self {
        let half = |shift: u32| ((value >> shift) as u32).cast_signed();
        self.push_imm64(to, 0, [half(0), half(32)])
    }

    /// Loads a reference to the eBPF map with this index in the program's `Bundle`, as an argument
    /// for a helper call.
    pub(crate) fn map(&mut self, to: Reg, map: i32) -> &mut Self {
        self.push_imm64(to, BPF_PSEUDO_MAP_FD, [map, 0])
    }

    /// Loads the address of the first value of an array map.
    pub(crate) fn map_value(&mut self, to: Reg, map: i32) -> &mut Self {
        self.push_imm64(to, BPF_PSEUDO_MAP_VALUE, [map, 0])
    }

    pub(crate) fn jump(
        &mut self,
        when: If,
        left: Reg,
        right: impl Into<Operand>,
        label: &'static str,
    ) -> &mut Self {
        self.jumps.push((self.code.len(), label));
        self.push_operand(BPF_JMP | when as u8, left, right.into(), 0)
    }

    /// Jumps unconditionally.
    pub(crate) fn goto(&mut self, label: &'static str) -> &mut Self {
        self.jumps.push((self.code.len(), label));
        self.push(BPF_JMP, Reg(0), 0, 0, 0)
    }

    pub(crate) fn label(&mut self, name: &'static str) -> &mut Self {
        self.labels.insert(name, self.code.len());
        self
    }

    /// Calls a BPF helper by its number.
    pub(crate) fn call(&mut self, helper: i32) -> &mut Self {
        self.push(BPF_JMP_CALL, Reg(0), 0, 0, helper)
    }

    /// Exits with the given verdict.
    pub(crate) fn exit(&mut self, verdict: i32) -> &mut Self {
        self.mov(R0, verdict).exit_with_r0()
    }

    /// Exits with the value in `R0`.
    pub(crate) fn exit_with_r0(&mut self) -> &mut Self {
        self.push(BPF_JMP_EXIT, Reg(0), 0, 0, 0)
    }

    /// Resolves the labels and returns the program. A missing label becomes an out-of-range jump,
    /// which the kernel's verifier rejects.
    pub(crate) fn build(&mut self) -> Vec<[u8; 8]> {
        for (at, label) in std::mem::take(&mut self.jumps) {
            let to = self.labels.get(label).copied().unwrap_or(usize::MAX);
            let by = to.checked_sub(at + 1).and_then(|by| i16::try_from(by).ok());
            self.code[at][2..4].copy_from_slice(&by.unwrap_or(i16::MAX).to_ne_bytes());
        }
        std::mem::take(&mut self.code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected bytes follow the kernel's documentation and LLVM's output.
    #[test]
    #[cfg(target_endian = "little")]
    fn instructions_are_encoded_as_the_kernel_reads_them() {
        let mut asm = Asm::default();
        asm.mov(R6, R1)
            .load(Size::B4, R7, R6, 76)
            .jump(If::NotEqual, R7, 8, "out")
            .load_imm64(R1, 0x1122_3344_5566_7788)
            .store(Size::B2, R10, -2, R1)
            .call(1)
            .label("out")
            .exit(-1);
        let expected: &[[u8; 8]] = &[
            [0xbf, 0x16, 0, 0, 0, 0, 0, 0],
            [0x61, 0x67, 0x4c, 0, 0, 0, 0, 0],
            [0x55, 0x07, 0x04, 0, 0x08, 0, 0, 0],
            [0x18, 0x01, 0, 0, 0x88, 0x77, 0x66, 0x55],
            [0, 0, 0, 0, 0x44, 0x33, 0x22, 0x11],
            [0x6b, 0x1a, 0xfe, 0xff, 0, 0, 0, 0],
            [0x85, 0, 0, 0, 1, 0, 0, 0],
            [0xb7, 0, 0, 0, 0xff, 0xff, 0xff, 0xff],
            [0x95, 0, 0, 0, 0, 0, 0, 0],
        ];
        assert_eq!(asm.build(), expected);
    }
}
