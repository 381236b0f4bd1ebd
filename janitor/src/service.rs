//! The janitor's lifecycle. A janitor joins the cluster, registers, and does its share of the work. While the
//! registry has chosen it as the lead janitor, it also does the work that is not shared.

use std::sync::Arc;
use std::time::Duration;

use eggs_client::{Client, ClientBuilder, ClientError, ClusterSecret, Options};
use eggs_daemon::registry::{JoinError, Registry, RegistryCallError};
use eggs_daemon::{BoxFuture, CancellationToken, Secret};
use eggs_proto::ClusterId;
use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::args::Settings;
use crate::context::JanitorContext;
use crate::{
    areas, backups, collect, disk_scrub, expiry, exports, garbage, handovers, limits, lost, lost_directories,
    rebalance, recovered, repair, restripe, risk, scrub, snapshots, spread, tiers, totals, waiting,
};

/// The pause between attempts to reach the cluster, which may be starting.
const RETRY: Duration = Duration::from_millis(500);

/// The settings of a janitor.
#[derive(Debug, Clone)]
pub struct Config {
    pub shuckle: Vec<String>,
    pub secret: Secret,
    /// The expected cluster. If unset, the janitor joins whichever cluster shuckle serves.
    pub cluster: Option<ClusterId>,
    /// The name of the janitor's host.
    pub host: String,
    /// The address of the janitor's metrics endpoint.
    pub advertised: String,
    pub settings: Settings,
}

/// The reason why a janitor ended.
#[derive(Debug, thiserror::Error)]
pub enum Ended {
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Registry(#[from] RegistryCallError),
    #[error("cannot get random numbers: {0}")]
    Random(String),
}

/// Counters that alert rules and the dashboard use. They start at 0, because Prometheus sees no rise in the
/// first value of a series.
const WATCHED_COUNTERS: [&str; 11] = [
    "eggs_janitor_repaired_bytes_total",
    "eggs_janitor_scrubbed_bytes_total",
    "eggs_janitor_collected_bytes_total",
    "eggs_janitor_bad_blocks_total",
    "eggs_janitor_disks_given_up_total",
    "eggs_janitor_copied_to_bucket_bytes_total",
    "eggs_janitor_dropped_from_disks_bytes_total",
    "eggs_janitor_bucket_failures_total",
    "eggs_janitor_exported_bytes_total",
    "eggs_janitor_export_failures_total",
    "eggs_janitor_expiry_failures_total",
];

/// The janitor. [`Service::run`] runs all of it.
#[derive(Debug)]
pub struct Service {
    config: Config,
}

impl Service {
    pub fn new(config: Config) -> Service {
        Service { config }
    }

    /// Joins the cluster and works until `stop` is cancelled. Stopping is safe at any time: blocks that were
    /// not swapped in become garbage after a while.
    ///
    /// # Errors
    /// Returns only errors that a retry cannot fix.
    pub fn run(self, stop: CancellationToken) -> BoxFuture<'static, Result<(), Ended>> {
        Box::pin(async move {
            for name in WATCHED_COUNTERS {
                metrics::counter!(name).increment(0);
            }
            let Config { shuckle, secret, cluster, host, advertised, settings } = self.config;
            let registry = match Registry::join(&shuckle, Some(secret.clone()), cluster, &stop).await {
                Err(JoinError::Stopped { .. }) => return Ok(()),
                joined => joined?,
            };
            let boot = getrandom::u64().map_err(|error| Ended::Random(error.to_string()))?.max(1);
            let shown = ClusterSecret::new(secret.to_bytes())
                .closed(secret.gate().is_closed())
                .upgraded(secret.trust().is_upgraded())
                .owned_by(secret.owner());
            let shuckle = eggs_daemon::registry::with_remembered(&shuckle);
            let options = Options { shuckle, secret: Some(shown), ..Options::default() };
            let client = tokio::select! {
                client = connect(options) => client?,
                () = stop.cancelled() => return Ok(()),
            };
            let map = registry.watch(false, stop.clone());
            let context = Arc::new(JanitorContext::new(client, registry, map, settings, boot));
            context.upkeep.work_in_background();
            let beat = context.registry.heartbeat_with_answers(
                || async { context.heartbeat(&host, &advertised) },
                || tracing::info!("registered"),
                |answer| {
                    if answer.is_ok_and(|answer| answer.refresh_map) {
                        context.map.refresh();
                    }
                    false
                },
                stop.clone(),
            );
            let kinds: [BoxFuture<'_, ()>; _] = [
                Box::pin(repair::run(&context)),
                Box::pin(lost::run(&context)),
                Box::pin(risk::run(&context)),
                Box::pin(scrub::run(&context)),
                Box::pin(disk_scrub::run(&context)),
                Box::pin(garbage::run(&context)),
                Box::pin(garbage::follow_others(&context)),
                Box::pin(rebalance::run(&context)),
                Box::pin(restripe::run(&context)),
                Box::pin(restripe::marked::run(&context)),
                Box::pin(recovered::run(&context)),
                Box::pin(spread::run(&context)),
                Box::pin(collect::run(&context)),
                Box::pin(collect::count::run(&context)),
                Box::pin(snapshots::run(&context)),
                Box::pin(tiers::run(&context)),
                Box::pin(expiry::run(&context)),
                Box::pin(crate::moves::run(&context)),
                Box::pin(totals::run(&context)),
                Box::pin(areas::run(&context)),
                Box::pin(handovers::run(&context)),
                Box::pin(lost_directories::run(&context)),
                Box::pin(limits::run(&context)),
                Box::pin(exports::run(&context)),
                Box::pin(backups::run(&context)),
                Box::pin(waiting::run(&context)),
            ];
            // Use `FuturesUnordered` for fairness. `join_all` always polls in the same order, and tokio
            // limits how much a task does in one poll, so a busy repair could starve the last futures.
            let work: FuturesUnordered<_> = kinds.into_iter().collect();
            let result = tokio::select! {
                result = beat => result,
                () = work.collect::<()>() => Ok(()),
                () = withdraw_gauges(&context) => Ok(()),
                () = stop.cancelled() => Ok(()),
            };
            Ok(result?)
        })
    }
}

/// Withdraws the gauges that only the chosen (lead) janitor keeps current, whenever another janitor is
/// chosen. Never returns.
async fn withdraw_gauges(context: &JanitorContext) {
    let mut maps = context.map.clone();
    loop {
        context.until_it_works().await;
        // A new leader of the registry names no janitor at first.
        while maps.get().janitor.as_ref().is_none_or(|janitor| janitor.boot == context.boot) {
            if !maps.changed().await {
                return std::future::pending().await;
            }
        }
        eggs_daemon::metrics::withdraw(|name| {
            matches!(name, "eggs_janitor_spans" | "eggs_janitor_under_spread_spans")
        });
    }
}

/// Connects to the cluster, retrying while it is unreachable.
async fn connect(options: Options) -> Result<Client, ClientError> {
    loop {
        match ClientBuilder::from(options.clone()).connect().await {
            Err(ClientError::Unreachable { tried, .. }) => {
                tracing::debug!(tried, "the cluster is not reachable yet");
                tokio::time::sleep(RETRY).await;
            }
            connected => return connected,
        }
    }
}
