//! GC: releases the attachments of this network that the runtime does not list.

use std::io::Write;

use weft_proto::cni::{CniError, Conf, SpecVersion, code};

use crate::agent::Agent;

pub(crate) fn run(conf: &Conf, agent: &Agent) -> Result<(), CniError> {
    conf.version.require(SpecVersion::V1_1_0, "GC")?;
    if conf.disable_gc {
        return Ok(());
    }
    let keep = conf.valid_attachments.clone().ok_or_else(|| {
        CniError::new(code::INVALID_CONFIG, "GC without cni.dev/valid-attachments")
            .details("the list is required; an empty list means that no container is left")
    })?;
    // The agent frees the addresses, and continues after errors.
    let reply = agent.gc(&conf.name, keep)?;
    for key in reply.released {
        let _ = writeln!(std::io::stderr(), "weft: released {key}");
    }
    Ok(())
}
