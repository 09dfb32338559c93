//! The kernel's network state as text, read over netlink: the image has neither `ip` nor `nft`.

pub(super) mod nftables;
pub(super) mod routing;

use std::fmt::{Arguments, Write};

use weft_netlink::socket::Refused;

/// A text that stops growing at a limit, and says so.
#[derive(Debug)]
pub(super) struct Lines {
    text: String,
    limit: usize,
    left_out: usize,
}

impl Lines {
    pub(super) fn new(limit: usize) -> Self {
        Self { text: String::new(), limit, left_out: 0 }
    }

    pub(super) fn add(&mut self, line: Arguments<'_>) {
        if self.is_full() {
            self.left_out += 1;
        } else {
            let _ = writeln!(self.text, "{line}");
        }
    }

    fn is_full(&self) -> bool {
        self.text.len() >= self.limit
    }

    /// The text, with what kept it from being whole.
    pub(super) fn finish(mut self, read: Result<(), Refused>) -> String {
        if self.left_out > 0 {
            let _ = writeln!(self.text, "# {} more lines are left out", self.left_out);
        }
        if let Err(why) = read {
            let _ = writeln!(self.text, "# not read to its end: {why}");
        }
        self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_that_is_cut_says_so() {
        let mut lines = Lines::new(4);
        (10..15).for_each(|number| lines.add(format_args!("{number}")));
        assert_eq!(lines.finish(Ok(())), "10\n11\n# 3 more lines are left out\n");
        assert!(Lines::new(4).finish(Err(Refused::interrupted())).starts_with("# not read"));
    }
}
