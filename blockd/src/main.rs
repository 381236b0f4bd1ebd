//! The block service daemon: `eggs-blockd`.

use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Parser;
use eggs_blockd::args::{BlockdArgs, InspectArgs};
use eggs_blockd::{Config, Service, known_cluster};
use eggs_daemon::registry::{JoinError, Registry};
use eggs_daemon::server::{self, Routes};
use eggs_daemon::{CancellationToken, Secret, metrics, systemd};
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{ClusterId, GroupId, pb};

/// The interval between checks for changes to the registry's replicas.
const FOLLOW_PAUSE: Duration = Duration::from_secs(5);

#[global_allocator]
static ALLOCATOR: eggs_daemon::Allocator = eggs_daemon::Allocator;

fn main() -> ExitCode {
    let mut words = std::env::args_os();
    if words.nth(1).is_some_and(|word| word == "inspect") {
        let args = InspectArgs::parse_from(std::iter::once("eggs-blockd inspect".into()).chain(words));
        return eggs_blockd::inspect::run(&args.disks);
    }
    eggs_daemon::run(|args: &BlockdArgs| &args.common, serve)
}

async fn serve(args: BlockdArgs, stop: CancellationToken) -> anyhow::Result<()> {
    let disks = args.disks.configs(&args.host).map_err(anyhow::Error::msg)?;
    // Formatted disks are served even if the registry (shuckle) does not answer, because the stored secret
    // records whether the cluster requires authentication.
    let mut result = serve_cluster(&args, known_cluster(&disks), &stop).await;
    if matches!(join_error(&result), Some(JoinError::AnotherCluster { .. })) {
        // The registry belongs to another cluster than the disks. That cluster takes the disks over if it was
        // restored from the disks' cluster. Otherwise this fails with an error that names the first disk.
        result = serve_cluster(&args, None, &stop).await;
    }
    match join_error(&result) {
        Some(JoinError::Stopped { .. }) => Ok(()),
        _ => result,
    }
}

fn join_error(result: &anyhow::Result<()>) -> Option<&JoinError> {
    result.as_ref().err()?.downcast_ref()
}

/// Keeps track of the registry replicas on hosts that joined later. Heartbeats need those replicas when the
/// configured ones are down. Never returns.
///
/// The full cluster map of a busy cluster changes constantly, but its routing information does not. The full
/// map is therefore fetched only when the registry's voters have changed.
async fn follow_registries(registry: &Registry) {
    let mut known_version = 0;
    let mut learned: Vec<String> = Vec::new();
    loop {
        let op = Op::Map(pb::ClusterMap { known_version, routes_only: true, ..Default::default() });
        if let Ok(Answer::Map(routes)) = registry.call(op).await
            && !routes.unchanged
        {
            let voters = registry_voters(&routes);
            if voters == learned || registry.map(false).await.is_ok() {
                learned = voters;
                known_version = routes.version;
            }
        }
        tokio::time::sleep(FOLLOW_PAUSE).await;
    }
}

fn registry_voters(routes: &pb::ClusterMapReply) -> Vec<String> {
    let place = routes.groups.iter().find(|place| place.group == u32::from(GroupId::SHUCKLE.0));
    let votes = |store: &&pb::StoreInfo| place.is_some_and(|place| place.voters.contains(&store.id));
    routes.stores.iter().filter(votes).map(|store| store.address.clone()).collect()
}

/// Serves the disks for the cluster `known`, or for the cluster that the registry reports if `known` is
/// `None`.
async fn serve_cluster(
    args: &BlockdArgs,
    known: Option<ClusterId>,
    stop: &CancellationToken,
) -> anyhow::Result<()> {
    let stop = stop.child_token();
    let disks = args.disks.configs(&args.host).map_err(anyhow::Error::msg)?;
    let count = disks.len();
    let disks = args.index.limit(disks, count);
    let buckets = args.disks.buckets().map_err(anyhow::Error::msg)?;
    let secret = Secret::load(&args.cluster.secret_file)?;
    let shuckle = &args.cluster.shuckle;
    let listener = server::bind(args.common.listen).await?;
    let bound = listener.local_addr()?;
    let advertised = args.common.advertised(bound, shuckle).await.map_err(anyhow::Error::msg)?;
    let join = |cluster| Registry::join(shuckle, Some(secret.clone()), cluster, &stop);
    let (cluster, registry) = match known {
        Some(cluster) => (cluster, None),
        None => {
            systemd::ready();
            let registry = join(None).await?;
            (registry.cluster(), Some(registry))
        }
    };
    let config = Config { cluster, disks };
    let service = tokio::task::spawn_blocking(move || Service::open_or_wait(config, buckets)).await??;

    let health = service.health();
    let router = service.router_with(&secret).merge(metrics::router(health));
    let known = Arc::new(OnceLock::from(cluster));
    let routes = Routes::from(router).encrypted(&secret, &known, &advertised);
    let served = tokio::spawn(server::serve(listener, routes, stop.clone()));
    tracing::info!(address = %bound, %cluster, version = eggs_daemon::VERSION, "ready");
    systemd::ready();
    let result = async {
        let registry = match registry {
            Some(registry) => registry,
            None => join(Some(cluster)).await?,
        };
        let Some(opened) = stop.run_until_cancelled(service.take_over_disks(&registry)).await else {
            return Ok(());
        };
        opened?;
        // The host needs no name if `--failure-domain` is given.
        let host = args.host.name().unwrap_or_default();
        tokio::select! {
            ended = service.run_registration(&registry, host, advertised, stop.clone()) => Ok(ended?),
            why = service.run_buckets(&registry, &secret) => Err(anyhow::Error::msg(why)),
            () = follow_registries(&registry) => Ok(()),
        }
    };
    let result: anyhow::Result<()> = result.await;
    stop.cancel();
    served.await?;
    service.stop().await;
    result
}
