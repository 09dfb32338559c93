//! Generic netlink, where modules of the kernel get the numbers of their messages when they are loaded.

use std::io;

use crate::codec::{Writer, attr, u16_at};
use crate::socket::{Refused, Requests};

const CONTROLLER: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// The number of a family's messages. To ask loads its module.
pub fn family(socket: &mut Requests, name: &str) -> Result<u16, Refused> {
    let ask = |w: &mut Writer| {
        w.raw(&[GET_FAMILY, 1, 0, 0]);
        w.attr_str(FAMILY_NAME, name);
    };
    let mut found = None;
    socket.ask(CONTROLLER, ask, |_, payload| {
        let id = payload.get(4..).and_then(|body| attr(body, FAMILY_ID));
        found = found.or(id.and_then(|id| u16_at(id, 0)));
    })?;
    found.ok_or_else(|| io::Error::from_raw_os_error(nix::libc::ENOENT).into())
}
