//! The CSI driver: `eggs-csi`.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use eggs_csi::{controller, mounter, node, operator};
use eggs_daemon::config::EXIT_USAGE;
use eggs_daemon::logging::{self, Format, USUAL_LEVEL};
use eggs_daemon::{descriptors, signal};

#[global_allocator]
static ALLOCATOR: eggs_daemon::Allocator = eggs_daemon::Allocator;

/// The EggsFS CSI driver: each Kubernetes volume claim is a directory with its own quota and login
#[derive(Debug, Parser)]
#[command(name = "eggs-csi", version)]
struct CommandLine {
    /// Log level: error, warn, info, debug or trace, or per module as in `info,eggs_csi=debug`
    #[arg(long, global = true, env = "EGGS_LOG", value_name = "FILTER", default_value = USUAL_LEVEL)]
    log: String,

    /// The format of log lines
    #[arg(long, global = true, env = "EGGS_LOG_FORMAT", value_enum, default_value_t, value_name = "FORMAT")]
    log_format: Format,

    #[command(subcommand)]
    command: CsiCommand,
}

#[derive(Debug, Subcommand)]
enum CsiCommand {
    /// Create, expand and delete volumes and snapshots for the Kubernetes sidecars
    Controller(controller::Args),
    /// Serve this machine's kubelet
    Node(node::Args),
    /// Run the mounts of this machine
    Mounter(mounter::Args),
    #[command(flatten)]
    Operator(operator::CsiOperatorCommand),
}

fn main() -> ExitCode {
    let CommandLine { log, log_format, command } = CommandLine::parse();
    if let Err(error) = logging::init(&log, log_format) {
        eprintln!("error: {error}");
        return ExitCode::from(EXIT_USAGE);
    }
    descriptors::raise_limit();
    match run(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: CsiCommand) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        match command {
            CsiCommand::Controller(args) => Box::pin(controller::run(args, signal::shutdown()?)).await,
            CsiCommand::Node(args) => Box::pin(node::run(args, signal::shutdown()?)).await,
            CsiCommand::Mounter(args) => Box::pin(mounter::run(args, signal::shutdown()?)).await,
            CsiCommand::Operator(command) => Box::pin(operator::run(command)).await,
        }
    });
    // A thread that waits for a hung mount must not keep the process alive.
    runtime.shutdown_background();
    result
}
