//! The block service daemon: `eggs-blockd`.

use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use clap::Parser;
use eggs_blockd::args::{BlockdArgs, InspectArgs};
use eggs_blockd::{Config, DiskConfig, Service, known_cluster, refuse_other_cluster};
use eggs_daemon::registry::{JoinError, Registry};
use eggs_daemon::server::{self, Routes};
use eggs_daemon::{CancellationToken, Secret, metrics, systemd};

#[global_allocator]
static ALLOCATOR: eggs_daemon::Allocator = eggs_daemon::Allocator;

fn main() -> ExitCode {
    let mut words = std::env::args_os();
    if words.nth(1).is_some_and(|word| word == "inspect") {
        let args = InspectArgs::parse_from(std::iter::once("eggs-blockd inspect".into()).chain(words));
        return eggs_blockd::inspect::run(&args.disks);
    }
    // Hundreds of threads and their buffers fill huge pages sparsely, which would double the memory (BL-9).
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    eggs_daemon::run(|args: &BlockdArgs| &args.common, serve)
}

async fn serve(args: BlockdArgs, stop: CancellationToken) -> anyhow::Result<()> {
    let disks = args.disks.configs(&args.host).map_err(anyhow::Error::msg)?;
    let buckets = args.disks.buckets().map_err(anyhow::Error::msg)?;
    let secret = Secret::load(&args.cluster.secret_file)?;
    let shuckle = &args.cluster.shuckle;
    let listener = server::bind(args.common.listen).await?;
    let bound = listener.local_addr()?;
    let advertised = args.common.advertised(bound, shuckle).await.map_err(anyhow::Error::msg)?;
    let join = |cluster| Registry::join(shuckle, Some(secret.clone()), cluster, &stop);
    // Formatted disks are served even if shuckle does not answer: the secret knows whether the cluster is closed.
    let (cluster, registry) = match known_cluster(&disks) {
        Some(cluster) => (cluster, None),
        None => {
            systemd::ready();
            let registry = match join(None).await {
                Err(JoinError::Stopped { .. }) => return Ok(()),
                joined => joined?,
            };
            refuse_other_cluster(&disks, registry.cluster())?;
            (registry.cluster(), Some(registry))
        }
    };
    let configured = disks.clone();
    let service =
        tokio::task::spawn_blocking(move || Service::open_with(Config { cluster, disks }, buckets)).await??;

    let health = service.health();
    let router = service.router().merge(metrics::router(health));
    let known = Arc::new(OnceLock::from(cluster));
    let routes = Routes::from(router).encrypted(&secret, &known, &advertised);
    let served = tokio::spawn(server::serve(listener, routes, stop.clone()));
    tracing::info!(address = %bound, %cluster, version = eggs_daemon::VERSION, "ready");
    systemd::ready();
    let result = async {
        let registry = match registry {
            Some(registry) => registry,
            None => join(Some(cluster)).await.map_err(|error| name_disk(error, &configured))?,
        };
        // With --failure-domain, the host needs no name.
        let host = args.host.name().unwrap_or_default();
        tokio::select! {
            ended = service.run_registration(&registry, host, advertised, stop.clone()) => Ok(ended?),
            why = service.run_buckets(&registry, &secret) => Err(anyhow::Error::msg(why)),
        }
    };
    let result: anyhow::Result<()> = result.await;
    stop.cancel();
    served.await?;
    service.stop().await;
    match result {
        Err(error) if matches!(error.downcast_ref(), Some(JoinError::Stopped { .. })) => Ok(()),
        result => result,
    }
}

/// Names the first disk of the other cluster, so that people see which cluster it belongs to.
fn name_disk(error: JoinError, disks: &[DiskConfig]) -> anyhow::Error {
    let foreign = match &error {
        JoinError::AnotherCluster { theirs, .. } => refuse_other_cluster(disks, *theirs).err(),
        _ => None,
    };
    foreign.map_or_else(|| error.into(), Into::into)
}
