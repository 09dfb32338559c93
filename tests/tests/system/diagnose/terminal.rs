//! The agent's color and progress on a terminal.

use weft_tests::background::Background;
use weft_tests::{Cluster, Result};

use super::agent_command;

#[test]
fn a_slow_trace_reports_progress_and_colors_its_steps() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let (pods, node) = (cluster.add_pods(2)?, cluster.node(1));
    let line = format!("trace {} {} 53/udp", pods[0].address(), pods[1].address());
    node.freeze()?;
    let trace =
        node.netns().run(|| Background::start_on_terminal(&agent_command(node, &line)))??;
    trace.wait_for("s): tracing the connection")?;
    node.thaw()?;
    trace.wait_for("\x1b[32mok\x1b[0m")
}
