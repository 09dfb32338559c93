//! Command-line definition. The daemon's flags are generated from the table of environment
//! variables, so every variable has a flag and vice versa.

use std::ffi::OsString;

use clap::{
    Arg, ArgMatches, Command, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum,
};
use weft_config::{Flags, VARS};

use crate::out::OutputArg;

/// The environment variables that client commands need to find the running agent.
const CLIENT_VARS: &[&str] = &["HTTP_ADDR", "RUN_DIR"];
/// The commands that accept each of the agent's environment variables as a flag.
const FULL_CONFIG_COMMANDS: &[&str] = &["run", "config", "takeover", "cleanup"];

/// Node agent and CLI of weft, a CNI plugin for Kubernetes clusters on your own machines
#[derive(Debug, Parser)]
#[command(name = "agent", version, display_name = "weft")]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Option<Cmd>,
}

/// A section of the status output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum StatusSection {
    /// The nodes that this node knows
    Peers,
    /// This node's connections to its peers
    Connections,
    /// IP address allocation: which node owns how many addresses
    Ipam,
    /// The addresses that this node dials to find peers
    Targets,
    /// The network policies that isolate this node's pods
    Policy,
    /// LoadBalancer IPs and egress IPs with their owners, the pools, and BGP sessions
    LoadBalancer,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Cmd {
    /// Show whether this node's network is healthy, and what to do if it is not
    ///
    /// Exit code: 0 OK, 1 degraded, 2 broken.
    Status {
        /// Show only this section (the first four use Weave Net's layout)
        part: Option<StatusSection>,
        /// Show every node, one per line, worst first; the worst node sets the exit code
        #[arg(short, long, conflicts_with = "part")]
        all: bool,
        /// Refresh every 2 seconds until interrupted
        #[arg(short, long)]
        watch: bool,
        #[command(flatten)]
        output: OutputArg,
    },
    /// Explain a condition, such as `PeerDead`, and how to resolve it
    Explain {
        /// Condition name, as shown after `!` in `agent status`; omit it to list all conditions
        reason: Option<String>,
    },
    /// Test connectivity from every node to the other nodes, pods, services and DNS
    ///
    /// Exit code: 0 passed, 1 failed, 2 could not test.
    Test(super::diagnose::TestArgs),
    /// Trace a connection hop by hop, with the routes and policies that apply to it
    ///
    /// Example: `agent trace shop/front shop/db 5432`
    ///
    /// Exit code: 0 the connection passes, 1 it is blocked, 2 unknown.
    Trace(super::diagnose::TraceArgs),
    /// Capture a pod's packets and write them to stdout in pcapng format
    ///
    /// Example: `agent capture shop/db --port 5432 | tcpdump -nr -`
    ///
    /// For a pod on another node, only the packet headers are captured.
    Capture(super::diagnose::CaptureArgs),
    /// Run the agent daemon
    Run,
    /// Print this node's full state as JSON, or with --all write a support archive of all nodes
    ///
    /// Example: `agent report --all > weft-report.tar.gz`
    Report {
        #[command(flatten)]
        archive: super::diagnose::ReportArgs,
        #[command(flatten)]
        output: OutputArg,
    },
    /// Show the effective configuration and the source of each value
    Config {
        /// Always show the running agent's configuration, even if your environment sets other
        /// values
        #[arg(long)]
        running: bool,
        #[command(flatten)]
        output: OutputArg,
    },
    /// List the IP addresses allocated on this node, and the pods that use them
    Ps {
        /// Show only these pods (NAME or NAMESPACE/NAME) or containers (ID or ID prefix)
        names: Vec<String>,
        #[command(flatten)]
        output: OutputArg,
    },
    /// Show traffic flows by pod and service, with byte counts, rates and policy denials
    Flows(super::flows::FlowsArgs),
    /// List Services with their frontends, endpoints and connections (needs SERVICE_PROXY=on)
    Services(super::services::ServicesArgs),
    /// Keep a virtual IP on a control plane node whose API server is ready
    ///
    /// Run it on every control plane node, as a static pod or a systemd service.
    ApiVip(super::load_balancer::ApiVipArgs),
    /// Convert MetalLB's pools, advertisements and BGP peers to weft's custom resources
    ///
    /// Reads the output of `kubectl get -o json` from stdin, and prints objects for `kubectl apply`.
    ImportMetallb,
    /// Serve the web UI for the whole cluster on localhost, and print its URL
    Ui(super::ui::UiArgs),
    /// Explain, suggest and check network policies
    Policy {
        #[command(subcommand)]
        ask: PolicyCmd,
    },
    /// Evict dead nodes from the cluster, so that their IP addresses can be reused
    ///
    /// Run it once, on any other node. The addresses become available after QUARANTINE.
    Rmpeer {
        /// Names or IDs of the nodes to evict
        #[arg(required = true)]
        names: Vec<String>,
        /// Evict a node even if it is alive; this cuts off its pods and can cause duplicate
        /// addresses
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        output: OutputArg,
    },
    /// Add peers for this node to connect to, until the agent restarts
    Connect {
        /// Peer addresses, as HOST or HOST:PORT
        #[arg(required = true)]
        targets: Vec<String>,
        /// Replace the current list of peers instead of adding to it
        #[arg(long)]
        replace: bool,
        #[command(flatten)]
        output: OutputArg,
    },
    /// Stop dialing peers, until the agent restarts; established connections stay open
    Forget {
        /// Peer addresses, as they were given to `agent connect`
        #[arg(required = true)]
        targets: Vec<String>,
        #[command(flatten)]
        output: OutputArg,
    },
    /// Add a CIDR to the cluster's pod network, or widen an existing one
    ///
    /// Run it once, on any node. It cannot be undone.
    Grow {
        /// New or wider CIDR, such as 10.64.0.0/12; no host, node or service may use an address in
        /// it
        range: String,
        #[command(flatten)]
        output: OutputArg,
    },
    /// Rebuild the quorum from this node after most voters are permanently lost
    ///
    /// Without --yes, it only explains the consequences and exits with code 1. Run it on one node
    /// only.
    Recover {
        /// Perform the recovery, confirming that the unreachable voters are permanently lost
        #[arg(long)]
        yes: bool,
        /// Proceed even if an unreachable voter still responds through the tunnel
        #[arg(long, requires = "yes")]
        force: bool,
        #[command(flatten)]
        output: OutputArg,
    },
    /// Migrate running pods from flannel, Canal or Weave Net to weft, one node at a time
    ///
    /// Typical order: --check, then --all, then delete the previous CNI plugin, then --finish
    /// --all.
    ///
    /// Without node names, --all or --check, it only shows what a migration would do on this
    /// machine.
    Takeover {
        /// Names of the nodes to act on
        nodes: Vec<String>,
        /// Act on all nodes of the cluster
        #[arg(short, long, conflicts_with = "nodes")]
        all: bool,
        /// Dry run on all nodes, or on the named ones: show the plan and any blockers (exit code 1
        /// if blocked)
        #[arg(long)]
        check: bool,
        /// Roll back: return the pods to the previous CNI plugin
        #[arg(long, conflicts_with = "check")]
        undo: bool,
        /// Last step, after all nodes have migrated: remove what the previous CNI plugin left
        /// behind
        #[arg(long, conflicts_with_all = ["check", "undo"])]
        finish: bool,
        #[command(flatten)]
        output: OutputArg,
    },
    /// Remove everything that weft created on this machine; stop the agent first
    Cleanup {
        /// After cleaning up, wait for SIGTERM or SIGINT instead of exiting (for use in a
        /// DaemonSet)
        #[arg(long)]
        stay: bool,
        #[command(flatten)]
        output: OutputArg,
    },
    /// Print the version
    Version {
        #[command(flatten)]
        output: OutputArg,
    },
    /// Run a test cluster in network namespaces on this machine; see `agent lab --help`
    #[command(disable_help_flag = true)]
    Lab {
        /// Arguments for the lab
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
}

/// Subcommands of `agent policy`.
#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCmd {
    /// Print NetworkPolicies that allow only the recorded flows of a namespace
    ///
    /// Example: `agent policy suggest shop > shop.yaml`. Needs FLOW_HISTORY=on.
    Suggest {
        /// The namespace whose pods the policies select
        namespace: String,
        /// Print policies even if the flows of some nodes are missing
        #[arg(long)]
        allow_incomplete: bool,
    },
    /// Show which recorded flows the policies in a file, or those in audit mode, would deny
    ///
    /// Example: `agent policy check -f shop.yaml`. Needs FLOW_HISTORY=on. Changes nothing.
    ///
    /// Exit code: 0 none is denied, 1 some are denied, 2 unknown.
    Check {
        /// A YAML or JSON file with policies, or - for standard input
        #[arg(short, long, value_name = "FILE")]
        filename: Option<std::path::PathBuf>,
        #[command(flatten)]
        output: OutputArg,
    },
    /// Show which policy and rule allow or deny a connection, at its source and its destination
    ///
    /// Example: `agent policy explain shop/front shop/db 5432`
    ///
    /// Exit code: 0 allowed, 1 denied, 2 unknown.
    Explain {
        /// Source of the connection: NAMESPACE/POD or an IP address
        from: String,
        /// Destination of the connection: NAMESPACE/POD or an IP address
        to: String,
        /// Destination port as PORT or PORT/PROTOCOL, by number or container port name: 80, 53/udp,
        /// http
        port: String,
        #[command(flatten)]
        output: OutputArg,
    },
}

/// Builds the complete clap command, including the flags that are generated from the variables.
pub(crate) fn command() -> Command {
    let mut command = with_config_flags(Cli::command(), |_| true).after_help(
        "Without a command, `agent` runs the daemon, like `agent run`. On a terminal with \
             nothing configured,\n\
             it prints this help instead.\n\n\
             Every configuration flag can also be set through the environment variable shown as \
             its value.\n\
             `agent config` shows the values in effect.",
    );
    let clients = [
        "status", "report", "ps", "rmpeer", "connect", "forget", "grow", "recover", "flows",
        "services", "ui",
    ];
    for name in clients.iter().chain(super::diagnose::COMMANDS) {
        command = command
            .mut_subcommand(name, |sub| with_config_flags(sub, |var| CLIENT_VARS.contains(&var)));
    }
    command = command.mut_subcommand("policy", |policy| {
        policy.mut_subcommand("explain", |sub| {
            with_config_flags(sub, |var| CLIENT_VARS.contains(&var))
        })
    });
    for name in FULL_CONFIG_COMMANDS {
        command = command.mut_subcommand(name, |sub| with_config_flags(sub, |_| true));
    }
    command
}

fn with_config_flags(mut command: Command, include: impl Fn(&str) -> bool) -> Command {
    for var in VARS.iter().filter(|v| include(v.name)) {
        let mut help = format!("{}: {}", var.help, var.format);
        if !var.default.is_empty() {
            help.push_str(&format!(" [default: {}]", var.default));
        }
        if let Some(why) = var.without_effect {
            help = format!("accepted but ignored: {why}");
        }
        command = command.arg(
            Arg::new(var.name)
                .long(var.flag())
                .value_name(var.name)
                .help(help)
                .help_heading("Configuration")
                .hide(var.without_effect.is_some())
                // Take `-x` in `--peer -x` as the value, so that the error reports an invalid
                // value.
                .allow_hyphen_values(true),
        );
    }
    command
}

/// Parses a command line.
pub(crate) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<(Cli, Flags), clap::Error> {
    let matches = command().try_get_matches_from(args)?;
    let mut flags = Flags::new();
    collect_flags(&matches, &mut flags);
    // Flags may come before or after the subcommand. If a flag appears in both places, the later
    // one wins.
    let mut current = &matches;
    while let Some((_, sub)) = current.subcommand() {
        collect_flags(sub, &mut flags);
        current = sub;
    }
    Ok((Cli::from_arg_matches(&matches)?, flags))
}

fn collect_flags(matches: &ArgMatches, flags: &mut Flags) {
    for var in VARS {
        if let Ok(Some(value)) = matches.try_get_one::<String>(var.name) {
            flags.insert(var.name, value.clone());
        }
    }
}
