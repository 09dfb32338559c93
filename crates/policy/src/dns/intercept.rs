//! Keeps the rules and sockets in place through which DNS responses reach the agent.

use std::os::fd::BorrowedFd;

use weft_netlink::nflog::NflogReader;
use weft_netlink::queue::PacketQueue;
use weft_netlink::socket::NetlinkError;
use weft_proto::names::DNS_QUEUE;

use super::table::{self, ResponseSelection, ResponseTable};

#[derive(Default)]
pub(super) struct Interceptor {
    /// Stays open until the agent exits, because closing it would drop the packets in it.
    pub queue: Option<PacketQueue>,
    pub log: Option<NflogReader>,
    table: Option<ResponseTable>,
    /// `None` if the kernel's rules are unknown.
    installed: Option<ResponseSelection>,
}

impl Interceptor {
    pub(super) fn fds(&self) -> [Option<BorrowedFd<'_>>; 2] {
        [self.queue.as_ref().map(PacketQueue::fd), self.log.as_ref().map(NflogReader::fd)]
    }

    pub(super) fn port(&self) -> Option<u32> {
        self.table.as_ref().map(ResponseTable::port)
    }

    /// Makes the next [`Self::apply`] rebuild the table if it `was_changed` or has lost rules.
    pub(super) fn invalidate_if_damaged(&mut self, was_changed: bool) {
        if self.table.take_if(|it| was_changed || !it.has_all_rules()).is_some() {
            self.installed = None;
        }
    }

    pub(super) fn bind_queue(&mut self) -> Result<(), String> {
        if self.queue.is_none() {
            self.queue = Some(
                PacketQueue::bind_for_inspection(DNS_QUEUE)
                    .map_err(|it| format!("cannot bind netfilter queue {DNS_QUEUE}: {it}"))?,
            );
        }
        Ok(())
    }

    pub(super) fn apply(&mut self, selection: &ResponseSelection) -> Result<(), String> {
        if !selection.queued_clients.is_empty() {
            self.bind_queue()?;
        }
        if self.installed.as_ref() != Some(selection) {
            self.installed = None;
            self.write_table(selection)
                .map_err(|it| format!("cannot write the nftables table {}: {it}", table::TABLE))?;
            self.installed = Some(selection.clone());
        }
        if selection.copies_other_responses && self.log.is_none() {
            self.log = Some(
                NflogReader::open(DNS_QUEUE)
                    .map_err(|it| format!("cannot bind NFLOG group {DNS_QUEUE}: {it}"))?,
            );
        }
        Ok(())
    }

    fn write_table(&mut self, selection: &ResponseSelection) -> Result<(), NetlinkError> {
        let existing = self.table.take();
        if selection.queued_clients.is_empty() && !selection.copies_other_responses {
            return table::remove().map(drop);
        }
        let mut table = existing.map_or_else(ResponseTable::open, Ok)?;
        match table.write(selection) {
            Ok(()) => self.table = Some(table),
            // Otherwise each attempt would leave its sets behind.
            Err(error) => return table.remove().and(Err(error)),
        }
        Ok(())
    }
}
