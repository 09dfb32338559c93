//! A small, format-agnostic mutator.

use rand::RngExt;
use rand::rngs::StdRng;

/// Boundary values.
const BOUNDARY_VALUES: [u64; 14] = [
    0,
    1,
    7,
    16,
    0x7f,
    0x80,
    0xff,
    0x100,
    0x7fff,
    0xffff,
    0x7fff_ffff,
    0xffff_ffff,
    u64::MAX >> 1,
    u64::MAX,
];

/// Returns a mutation of an input from `corpus`, which must not be empty. The result has at most
/// `longest` bytes.
pub fn mutate(corpus: &[Vec<u8>], longest: usize, rng: &mut StdRng) -> Vec<u8> {
    let any = |rng: &mut StdRng| corpus[rng.random_range(0..corpus.len())].clone();
    let mut input = any(rng);
    for _ in 0..rng.random_range(1..=6) {
        let at = rng.random_range(0..=input.len());
        match rng.random_range(0..9) {
            // These mutations need a nonempty input.
            0..=3 if input.is_empty() => input.push(rng.random()),
            0 => input[at.min(at.max(1) - 1)] ^= 1 << rng.random_range(0..8),
            1 => input[at.min(at.max(1) - 1)] = rng.random(),
            2 => input.truncate(at),
            3 => {
                let end = rng.random_range(at..=input.len());
                input.drain(at..end.min(at + 64));
            }
            4 => write_boundary_value(&mut input, at, rng),
            5 => {
                // Duplicate a part of the input.
                let end = rng.random_range(at..=input.len());
                let piece = input[at..end.min(at + 256)].to_vec();
                let to = rng.random_range(0..=input.len());
                input.splice(to..to, piece);
            }
            6 => {
                // Join the head of this input to the tail of another.
                let other = any(rng);
                let from = rng.random_range(0..=other.len());
                input.truncate(at);
                input.extend(&other[from..]);
            }
            7 => {
                let other = any(rng);
                let from = rng.random_range(0..=other.len());
                let end = rng.random_range(from..=other.len());
                input.splice(at..at, other[from..end.min(from + 128)].iter().copied());
            }
            _ => {
                let length = rng.random_range(1..=16);
                let bytes: Vec<u8> = (0..length).map(|_| rng.random()).collect();
                input.splice(at..at, bytes);
            }
        }
        input.truncate(longest);
    }
    input
}

/// Overwrites the input at `at` with a boundary value: as a big- or little-endian integer of one to
/// eight bytes, or as decimal digits.
fn write_boundary_value(input: &mut Vec<u8>, at: usize, rng: &mut StdRng) {
    let number = BOUNDARY_VALUES[rng.random_range(0..BOUNDARY_VALUES.len())];
    let bytes = match rng.random_range(0..3) {
        0 => number.to_be_bytes()[8 - (1 << rng.random_range(0..4))..].to_vec(),
        1 => number.to_le_bytes()[..1 << rng.random_range(0..4)].to_vec(),
        _ => number.to_string().into_bytes(),
    };
    let end = input.len().min(at + bytes.len());
    input.splice(at..end, bytes);
}
