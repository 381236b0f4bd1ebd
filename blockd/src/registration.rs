//! Reports the state of the disks to shuckle (the registry) with every heartbeat.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_blockd_core::index::offered_bytes;
use eggs_daemon::device::{Tenant, shares};
use eggs_daemon::registry::{Registry, RegistryCallError};
use eggs_daemon::{BoxFuture, CancellationToken, Secret};
use eggs_proto::limits::LEVEL;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{BlockServiceId, pb};
use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;

use crate::disk::{Disk, QueryingProcess};
use crate::limits::MAKE_MAX;
use crate::opening::take_over_and_open;
use crate::service::Service;
use crate::store::OpenError;
use crate::telemetry;

const PROBLEM_BYTES_MAX: usize = 1000;
/// How often the cluster is asked about a missing disk, because an administrator may have made the cluster
/// forget that disk meanwhile.
const ASK_INTERVAL: Duration = Duration::from_secs(10);
/// The pause before a service whose disks wait for the cluster map requests the map again.
const MAP_PAUSE: Duration = Duration::from_millis(200);

/// The last query to the cluster about the paths of missing disks.
#[derive(Debug, Clone)]
struct MissingDiskQuery {
    at: Instant,
    asker: QueryingProcess,
}

impl Service {
    /// Registers the disks at `address` with shuckle and reports their state until `stop` is cancelled.
    ///
    /// # Errors
    /// Only errors that a retry cannot fix.
    pub fn run_registration<'a>(
        &'a self,
        registry: &'a Registry,
        host: String,
        address: String,
        stop: CancellationToken,
    ) -> BoxFuture<'a, Result<(), RegistryCallError>> {
        Box::pin(async move {
            let reported = Mutex::new(BTreeSet::new());
            let asked = Mutex::new(None);
            let counters = Mutex::new(Vec::new());
            let report = || async {
                self.settle(registry, &address, &asked).await;
                self.raise_counters().await;
                *counters.lock() = self.counters();
                let registration =
                    pb::RegisterBlockServices { host: host.clone(), ..self.registration(&address) };
                *reported.lock() = registration.block_services.iter().map(|disk| disk.id).collect();
                Op::RegisterBlockServices(registration)
            };
            let registered = || tracing::info!(address, "registered");
            let answered = |answer: Result<&pb::Registered, &pb::Error>| {
                if answer.is_ok() {
                    self.accept_counters(counters.lock().clone());
                }
                self.answered(&reported.lock(), answer.err())
            };
            let news = &self.last_report().wanted;
            let mut heartbeat =
                pin!(registry.beat(report, registered, answered, news, CancellationToken::new()));
            let beating = async {
                tokio::select! {
                    ended = &mut heartbeat => ended,
                    () = registry.until_upgraded() => heartbeat.await,
                }
            };
            let stopping = async {
                stop.cancelled().await;
                self.report_last_changes().await;
            };
            tokio::select! {
                ended = beating => ended,
                () = stopping => Ok(()),
            }
        })
    }

    /// Takes over the disks that a restored cluster lists, and opens all disks. Call this after
    /// [`Service::open_or_wait`]. Waits for the registry only if no disk was opened.
    ///
    /// # Errors
    /// Same as [`Service::open`].
    pub fn take_over_disks<'a>(&'a self, registry: &'a Registry) -> BoxFuture<'a, Result<(), OpenError>> {
        Box::pin(async move {
            if !self.is_waiting() {
                return Ok(());
            }
            let map = loop {
                match registry.map(true).await {
                    Ok(map) => break map,
                    // A cluster that rejects this host may not take over any disk, so use an empty map.
                    Err(error) if error.is_fatal() => break pb::ClusterMapReply::default(),
                    Err(_) => tokio::time::sleep(MAP_PAUSE).await,
                }
            };
            let service = self.clone();
            let opening = move || take_over_and_open(service.disks(), service.cluster(), map);
            let opened = tokio::task::spawn_blocking(opening).await;
            opened.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
            self.end_waiting();
            Ok(())
        })
    }

    /// Serves the buckets until the future is dropped. The future completes, with the reason, only if a
    /// bucket that is new to the cluster is unusable, or if a bucket's key is missing or wrong.
    pub fn run_buckets<'a>(&'a self, registry: &'a Registry, secret: &'a Secret) -> BoxFuture<'a, String> {
        Box::pin(async move {
            match try_join_all(self.buckets().iter().map(|bucket| bucket.watch(registry, secret))).await {
                Err(why) => why,
                Ok(_) => std::future::pending().await,
            }
        })
    }

    /// Handles the reply to a heartbeat that reported the disks in `reported`. Returns true if the next
    /// heartbeat should omit some of those disks, because including a rejected disk makes the cluster reject
    /// the whole heartbeat.
    fn answered(&self, reported: &BTreeSet<u64>, refusal: Option<&pb::Error>) -> bool {
        let why = refusal.map(|error| &error.message[..]);
        let affected = |id: &&u64| refusal.is_none_or(|error| error.block_services.contains(id));
        let affected = reported.iter().filter(affected).collect::<BTreeSet<_>>();
        let is_affected = |id: Option<BlockServiceId>| id.is_some_and(|id| affected.contains(&id.0));
        for disk in self.disks().iter().filter(|disk| is_affected(disk.id())) {
            why.map_or_else(|| disk.accept(), |why| disk.refuse(why));
        }
        self.buckets()
            .iter()
            .filter(|bucket| is_affected(bucket.id()))
            .for_each(|bucket| bucket.answered(why));
        !affected.is_empty() && affected.len() < reported.len()
    }

    /// Builds a heartbeat. It includes disks that were lost before this process started, once the cluster has
    /// supplied their ids. It omits disks that the cluster rejected recently, because including them would
    /// make the cluster reject the other disks too.
    pub fn registration(&self, address: &str) -> pb::RegisterBlockServices {
        let mut block_services = self.reports();
        block_services.iter().for_each(telemetry::disk);
        let disks = self.disks().iter().filter(|disk| disk.is_refused()).map(|disk| disk.id());
        let buckets = self.buckets().iter().filter(|bucket| bucket.is_refused()).map(|bucket| bucket.id());
        let refused = disks.chain(buckets).flatten().map(|id| id.0).collect::<BTreeSet<_>>();
        // If all disks were rejected, keep reporting them in every heartbeat.
        if block_services.iter().any(|report| !refused.contains(&report.id)) {
            block_services.retain(|report| !refused.contains(&report.id));
        }
        for store in self.disks().iter().filter_map(|disk| disk.store().ok()) {
            telemetry::store(store.identity().service, &store.counters, store.totals().segments);
        }
        pb::RegisterBlockServices {
            address: address.to_owned(),
            failure_domain: self
                .disks()
                .first()
                .map(|disk| disk.config().failure_domain.clone())
                .unwrap_or_default(),
            block_services,
            boot: self.boot(),
            level: LEVEL,
            traffic: Some(self.meter().traffic()),
            ..Default::default()
        }
    }

    /// Returns the reports for all disks with known ids. Disks that share the same underlying storage each
    /// report an equal part of its space, so that the cluster's total is correct.
    pub(crate) fn reports(&self) -> Vec<pb::BlockServiceReport> {
        let reports: Vec<_> = self.disks().iter().map(|disk| (disk, disk.report_with_evidence())).collect();
        let tenants = reports
            .iter()
            .map(|(disk, (report, _))| Tenant { storage: disk.storage(), is_open: report.device.is_some() });
        let shares = shares(&tenants.collect::<Vec<_>>());
        let reported = reports.into_iter().zip(shares).filter_map(|((disk, (report, evidence)), share)| {
            let (id, key) = report.known?;
            let blocks_max = disk.config().options.block_limit() as u64;
            let available_bytes = share.free_bytes(report.space.available_bytes());
            Some(pb::BlockServiceReport {
                id: id.0,
                key: key.to_vec().into(),
                storage_class: disk.config().storage_class.into(),
                failure_domain: disk.config().failure_domain.clone(),
                path: disk.path().display().to_string(),
                capacity_bytes: share.capacity_bytes(report.space.capacity_bytes, report.space.free_bytes),
                available_bytes: offered_bytes(available_bytes, report.totals.blocks, blocks_max),
                used_bytes: report.totals.used_bytes + report.backup_bytes,
                blocks: report.totals.blocks,
                io_errors: report.io_errors,
                io_errors_overcome: evidence.io_errors_overcome,
                write_error: evidence.write_error,
                counter: evidence.counter,
                space_pool: if report.device.is_some() { share.pool } else { 0 },
                problem: shortened(report.problem),
                read_only: report.read_only,
                dead_bytes: report.totals.dead_bytes,
                opening: report.opening,
                device: share.device,
                erased_blocks: pb::ErasedBlocks::Freed.into(),
                backup_bytes: report.backup_bytes,
                is_encrypted: false,
                blocks_max,
                write_micros: disk.store().map_or(0, |store| store.write_micros()),
            })
        });
        reported.chain(self.buckets().iter().filter_map(|bucket| bucket.report())).collect()
    }

    /// Asks the cluster about the paths that have no disk. The reply determines the ids of disks that were
    /// lost before this process started, where a new disk may be formatted, and which disks of another
    /// cluster are taken over.
    async fn settle(&self, registry: &Registry, address: &str, asked: &Mutex<Option<MissingDiskQuery>>) {
        // Skip disks that are being checked or formatted, because they may hang.
        let is_vacant = |disk: &&Arc<Disk>| disk.is_missing() && !disk.is_looked_at();
        let missing: Vec<_> = self.disks().iter().filter(is_vacant).cloned().collect();
        let before = asked.lock().clone();
        let recently = before.as_ref().is_some_and(|asked| asked.at.elapsed() < ASK_INTERVAL);
        if missing.is_empty() || recently && missing.iter().all(|disk| disk.id().is_some()) {
            return;
        }
        let map = match registry.map(true).await {
            Ok(map) => Arc::new(map),
            // The next heartbeat will report the problem.
            Err(error) => {
                return tracing::debug!(%error, "cannot yet look up which disks were at the paths of the missing disks");
            }
        };
        let asker = before.map_or_else(
            || QueryingProcess { address: address.to_owned(), since: map.now },
            |asked| asked.asker,
        );
        *asked.lock() = Some(MissingDiskQuery { at: Instant::now(), asker: asker.clone() });
        let made = missing.into_iter().filter_map(|disk| {
            let is_new = disk.settle(&map, &asker);
            if disk.is_foreign() {
                let map = Arc::clone(&map);
                return Some(tokio::task::spawn_blocking(move || disk.take_over_and_serve(&map)));
            }
            is_new.then(|| tokio::task::spawn_blocking(move || disk.make_new()))
        });
        // A hung disk must not delay the heartbeat for the other disks.
        let _ = tokio::time::timeout(MAKE_MAX, join_all(made)).await;
    }
}

/// Truncates a problem description, which may contain long paths, because the registry accepts at most 1 KiB.
fn shortened(mut problem: String) -> String {
    problem.truncate(problem.floor_char_boundary(PROBLEM_BYTES_MAX));
    problem
}
