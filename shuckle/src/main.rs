//! The registry daemon: `eggs-shuckle`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;
use eggs_consensus::peer_streams;
use eggs_daemon::args::{CommonArgs, DataArgs, HostArgs, ReplicaArgs};
use eggs_daemon::server::{self, Routes};
use eggs_daemon::{CancellationToken, metrics, systemd};
use eggs_shuckle::args::FoundingArgs;
use eggs_shuckle::{Config, SecretSource, Service};

/// The registry of an EggsFS cluster: it tracks which hosts serve which metadata, which disks exist, and
/// their health. Its port also serves the dashboard, JSON under /api/v1/, /metrics and /healthz.
#[derive(Debug, Parser)]
#[command(
    name = "eggs-shuckle",
    version,
    mut_arg("listen", |arg| arg.required(false).default_value("127.0.0.1:5000")),
)]
struct Args {
    #[command(flatten)]
    common: CommonArgs,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    host: HostArgs,
    #[command(flatten)]
    replica: ReplicaArgs,
    /// File with the cluster secret, which every other daemon needs a copy of. Created if it does not exist.
    /// With --peers, only the first peer creates it, and the other hosts need a copy before they start
    /// [default: DIR/secret]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    founding: FoundingArgs,
    #[command(flatten)]
    certificate: eggs_dashboard::DashboardArgs,
    /// Create a closed cluster, which serves only users and programs with a login, invited hosts, and the
    /// local user who runs it. Otherwise the cluster serves anyone who can reach its ports, until `eggsctl
    /// close`
    #[arg(long)]
    closed: bool,
}

#[global_allocator]
static ALLOCATOR: eggs_daemon::Allocator = eggs_daemon::Allocator;

fn main() -> ExitCode {
    eggs_daemon::run(|args: &Args| &args.common, serve)
}

async fn serve(args: Args, stop: CancellationToken) -> anyhow::Result<()> {
    let host = args.host.name().map_err(anyhow::Error::msg)?;
    // The port is opened first. If it is in use, nothing on disk is touched.
    let listener = server::bind(args.common.listen).await?;
    let address = listener.local_addr().context("cannot determine the port")?;
    let advertised =
        args.common.advertised(address, &args.founding.peers).await.map_err(anyhow::Error::msg)?;
    args.founding.check(&args.data.data, &host, &advertised).map_err(anyhow::Error::msg)?;
    let secret = match args.secret_file {
        Some(path) => SecretSource::File(path),
        None => SecretSource::InDirectory,
    };
    let config = Config {
        directory: args.data.data,
        secret,
        host,
        advertised,
        peers: Vec::new(),
        replicas: 0,
        closed: args.closed,
        replace_after: Config::REPLACE_AFTER,
        read_lease: args.replica.read_lease,
        snapshot_bytes_per_second: args.replica.snapshot_bytes_per_second(),
        patience: Config::PATIENCE,
    };
    let service = Service::open(args.founding.apply(config)).await?;
    service.dashboard().use_certificate(&args.certificate).map_err(anyhow::Error::msg)?;
    service.dashboard().serve_links(&args.certificate).await.map_err(anyhow::Error::msg)?;
    let router = service.router().merge(metrics::router(service.health()));
    match service.cluster() {
        Some(cluster) => tracing::info!(%address, %cluster, version = eggs_daemon::VERSION, "ready"),
        None => tracing::info!(%address, version = eggs_daemon::VERSION, "ready to create or join a cluster"),
    }
    systemd::ready();
    // Use a separate token, so that the port closes only after another host has taken over the leadership.
    let close = CancellationToken::new();
    let routes = service.encrypted(Routes::from(router).with(peer_streams(vec![service.peers()])));
    let served = tokio::spawn(server::serve(listener, routes, close.clone()));
    let result = service.run(stop).await;
    close.cancel();
    served.await?;
    service.stop().await;
    Ok(result?)
}
