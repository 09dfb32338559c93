//! eBPF instructions, a few dozen kinds of them, with labels.

use std::collections::BTreeMap;

/// A register. `R10` is the end of the stack, `R6` to `R9` outlive calls, `R1` to
/// `R5` are arguments, `R0` is what comes back.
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

/// A register or a number.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Value {
    Reg(Reg),
    Number(i32),
}

impl From<Reg> for Value {
    fn from(reg: Reg) -> Self {
        Self::Reg(reg)
    }
}

impl From<i32> for Value {
    fn from(number: i32) -> Self {
        Self::Number(number)
    }
}

/// Bytes that are read or written at once.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
pub(crate) enum Size {
    B1 = 0x10,
    B2 = 0x08,
    B4 = 0x00,
    B8 = 0x18,
}

/// What a register is changed by.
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

/// When to jump; numbers are without a sign.
#[derive(Debug, Clone, Copy)]
#[repr(u8)]
pub(crate) enum If {
    Equal = 0x10,
    Greater = 0x20,
    AtLeast = 0x30,
    /// Some of these bits are set.
    Any = 0x40,
    Not = 0x50,
    Less = 0xa0,
}

const LOAD: u8 = 0x61;
const STORE: u8 = 0x63;
const STORE_NUMBER: u8 = 0x62;
const ATOMIC: u8 = 0xc3;
const ALU64: u8 = 0x07;
const TO_BIG_ENDIAN: u8 = 0xdc;
const JUMP: u8 = 0x05;
const BY_REG: u8 = 0x08;
const NUMBER64: u8 = 0x18;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;
/// A 64-bit number that stands for a map, or for the first value in one.
const MAP: u8 = 1;
const MAP_VALUE: u8 = 2;

/// A program under construction.
#[derive(Default)]
pub(crate) struct Asm {
    code: Vec<[u8; 8]>,
    labels: BTreeMap<&'static str, usize>,
    jumps: Vec<(usize, &'static str)>,
}

impl Asm {
    fn push(&mut self, code: u8, to: Reg, from: u8, offset: i16, number: i32) -> &mut Self {
        let [o0, o1] = offset.to_ne_bytes();
        let [n0, n1, n2, n3] = number.to_ne_bytes();
        let regs = if cfg!(target_endian = "little") { from << 4 | to.0 } else { to.0 << 4 | from };
        self.code.push([code, regs, o0, o1, n0, n1, n2, n3]);
        self
    }

    fn with(&mut self, code: u8, to: Reg, value: Value, offset: i16) -> &mut Self {
        match value {
            Value::Reg(reg) => self.push(code | BY_REG, to, reg.0, offset, 0),
            Value::Number(number) => self.push(code, to, 0, offset, number),
        }
    }

    pub(crate) fn alu(&mut self, how: Alu, to: Reg, value: impl Into<Value>) -> &mut Self {
        self.with(ALU64 | how as u8, to, value.into(), 0)
    }

    /// Keeps so many low bits, in the order of a packet's bytes.
    pub(crate) fn network_order(&mut self, reg: Reg, bits: i32) -> &mut Self {
        self.push(TO_BIG_ENDIAN, reg, 0, 0, bits)
    }

    pub(crate) fn mov(&mut self, to: Reg, value: impl Into<Value>) -> &mut Self {
        self.alu(Alu::Mov, to, value)
    }

    /// The address `offset` bytes from what `base` points to.
    pub(crate) fn address(&mut self, to: Reg, base: Reg, offset: i16) -> &mut Self {
        self.mov(to, base).alu(Alu::Add, to, i32::from(offset))
    }

    pub(crate) fn load(&mut self, size: Size, to: Reg, base: Reg, offset: i16) -> &mut Self {
        self.push(LOAD | size as u8, to, base.0, offset, 0)
    }

    pub(crate) fn store(&mut self, size: Size, base: Reg, offset: i16, from: Reg) -> &mut Self {
        self.push(STORE | size as u8, base, from.0, offset, 0)
    }

    pub(crate) fn store_number(
        &mut self,
        size: Size,
        base: Reg,
        offset: i16,
        number: i32,
    ) -> &mut Self {
        self.push(STORE_NUMBER | size as u8, base, 0, offset, number)
    }

    /// Adds to eight bytes that other processors add to as well.
    pub(crate) fn atomic_add(&mut self, base: Reg, offset: i16, from: Reg) -> &mut Self {
        self.push(ATOMIC | Size::B8 as u8, base, from.0, offset, 0)
    }

    fn number64(&mut self, to: Reg, kind: u8, [low, high]: [i32; 2]) -> &mut Self {
        self.push(NUMBER64, to, kind, 0, low).push(0, Reg(0), 0, 0, high)
    }

    pub(crate) fn number(&mut self, to: Reg, value: u64) -> &mut Self {
        let half = |shift: u32| ((value >> shift) as u32).cast_signed();
        self.number64(to, 0, [half(0), half(32)])
    }

    /// The map with that number in its bundle, for a call.
    pub(crate) fn map(&mut self, to: Reg, map: i32) -> &mut Self {
        self.number64(to, MAP, [map, 0])
    }

    /// Where the first value of an array lies.
    pub(crate) fn map_value(&mut self, to: Reg, map: i32) -> &mut Self {
        self.number64(to, MAP_VALUE, [map, 0])
    }

    pub(crate) fn jump(
        &mut self,
        when: If,
        left: Reg,
        right: impl Into<Value>,
        label: &'static str,
    ) -> &mut Self {
        self.jumps.push((self.code.len(), label));
        self.with(JUMP | when as u8, left, right.into(), 0)
    }

    /// Jumps in any case.
    pub(crate) fn go(&mut self, label: &'static str) -> &mut Self {
        self.jumps.push((self.code.len(), label));
        self.push(JUMP, Reg(0), 0, 0, 0)
    }

    pub(crate) fn label(&mut self, name: &'static str) -> &mut Self {
        self.labels.insert(name, self.code.len());
        self
    }

    /// Calls a function of the kernel by its number.
    pub(crate) fn call(&mut self, function: i32) -> &mut Self {
        self.push(CALL, Reg(0), 0, 0, function)
    }

    /// Ends with a verdict.
    pub(crate) fn exit(&mut self, verdict: i32) -> &mut Self {
        self.mov(R0, verdict).end()
    }

    /// Ends with what is in `R0`.
    pub(crate) fn end(&mut self) -> &mut Self {
        self.push(EXIT, Reg(0), 0, 0, 0)
    }

    /// The finished program. A label that is missing leads nowhere: the kernel's
    /// verifier refuses such a program.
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

    /// Bytes as the kernel documents them, and as LLVM writes them.
    #[test]
    #[cfg(target_endian = "little")]
    fn instructions_are_encoded_as_the_kernel_reads_them() {
        let mut asm = Asm::default();
        asm.mov(R6, R1)
            .load(Size::B4, R7, R6, 76)
            .jump(If::Not, R7, 8, "out")
            .number(R1, 0x1122_3344_5566_7788)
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
