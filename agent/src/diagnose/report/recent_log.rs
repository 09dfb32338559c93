//! The end of the agent's log, kept in memory: what it has written to standard error, it cannot read
//! again.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Mutex;

use weft_host::lock;

/// Some hundred lines.
const KEPT: usize = 128 << 10;

static RECENT: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());

/// Standard error, with a copy.
pub(crate) struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        keep(&mut lock(&RECENT), bytes, KEPT);
        io::stderr().write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Makes room by whole lines: a part of a name would not be recognised as one.
fn keep(log: &mut VecDeque<u8>, line: &[u8], limit: usize) {
    if line.len() > limit {
        return;
    }
    while log.len() + line.len() > limit {
        let first = log.iter().position(|byte| *byte == b'\n').map_or(log.len(), |end| end + 1);
        log.drain(..first);
    }
    log.extend(line);
}

/// What is kept, without the colours of a terminal.
pub(super) fn read() -> String {
    let log = String::from_utf8_lossy(lock(&RECENT).make_contiguous()).into_owned();
    let mut parts = log.split("\u{1b}[");
    let first = parts.next().into_iter();
    first.chain(parts.map(|part| part.split_once('m').map_or(part, |(_, text)| text))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_lines_go_first() {
        let mut log = VecDeque::new();
        for line in ["one\n", "two\n", "far too long a line\n", "three\n"] {
            keep(&mut log, line.as_bytes(), 12);
        }
        assert_eq!(log, b"two\nthree\n");
    }
}
