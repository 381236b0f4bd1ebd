//! The lifecycle of a metadata daemon (store) in its cluster: joining, registering, following the cluster map
//! and stopping.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use eggs_consensus::{Event, GroupId, GroupStatus, Handle, PeerHandler, Runner};
use eggs_daemon::directory::Lock;
use eggs_daemon::meter::Meter;
use eggs_daemon::registry::{JoinError, MapWatch, Registry};
use eggs_daemon::server::Routes;
use eggs_daemon::{BoxFuture, CancellationToken, DataDirectory, Secret};
use eggs_machine::Machine;
use eggs_proto::limits::{CLOCK_OFFSET_MAX, LEVEL};
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{ClusterId, level, pb};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::load::Loads;
use crate::others;
use crate::quorum::Quorum;
use crate::relay::Relay;
use crate::shell::{Shell, ShellOptions};
use crate::start::{StartError, StoreOptions, start};

/// How long a graceful shutdown waits for other stores to take over leadership.
const HAND_OVER_MAX: Duration = Duration::from_secs(1);
/// Interval between checks of whether all leaderships have been transferred.
const HAND_OVER_PAUSE: Duration = Duration::from_millis(20);

/// Interval at which an unchanged cluster map is passed to consensus again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which the current time is saved to disk. After the process is killed, the saved time is at
/// most this old, which is too little to count as a clock jump.
const SAVE_CLOCK_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of consecutive early heartbeats while a membership change makes no progress.
const EAGER_BEATS: u32 = 20;

/// The state of the locally led groups, as reported in a heartbeat.
#[derive(Debug, Clone, Default)]
pub struct Reported {
    /// How many transactions the coordinator has in flight.
    pub transactions: u32,
    /// The slow transactions, oldest first. Holds at most [`SLOW_TRANSACTIONS_MAX`] entries.
    ///
    /// [`SLOW_TRANSACTIONS_MAX`]: eggs_proto::limits::SLOW_TRANSACTIONS_MAX
    pub slow: Vec<pb::TransactionInfo>,
    /// The weight of each shard for load balancing. See [`eggs_proto::balance`].
    pub weights: BTreeMap<GroupId, u64>,
    /// The size of the file contents that wait in each shard to be moved to blocks.
    pub waiting_bytes: BTreeMap<GroupId, u64>,
    /// How the spans of each shard are spread over the disks, for the shards that have counted them.
    /// `disks_hash` identifies the disks on which the counts are based. See [`pb::LedGroup`].
    pub spans: BTreeMap<GroupId, pb::SpanCounts>,
    pub disks_hash: u64,
}

/// The settings of a metadata daemon (store). The registry decides which replicas the daemon has.
#[derive(Debug, Clone)]
pub struct Config {
    /// The store's data directory. Created if missing.
    pub data: PathBuf,
    /// The name of the machine that the store runs on. No two replicas of a group share a machine.
    pub host: String,
    /// The cluster secret, which authenticates this store to shuckle and to the other stores.
    pub secret: Secret,
    /// `HOST:PORT` of each known replica of the registry (shuckle).
    pub shuckle: Vec<String>,
    /// Whether a leader may serve reads under a lease.
    pub read_lease: bool,
    /// Rate limit for sending snapshots to replicas that are new or far behind.
    pub snapshot_bytes_per_second: u64,
}

impl Config {
    pub fn with_kind(self, kind: pb::StoreKind) -> Settings {
        let Config { data, host, secret, shuckle, read_lease, snapshot_bytes_per_second } = self;
        Settings { data, kind, host, secret, shuckle, read_lease, snapshot_bytes_per_second }
    }
}

/// A [`Config`] with the kind of its store.
#[derive(Debug, Clone)]
pub struct Settings {
    pub data: PathBuf,
    pub kind: pb::StoreKind,
    pub host: String,
    pub secret: Secret,
    pub shuckle: Vec<String>,
    pub read_lease: bool,
    pub snapshot_bytes_per_second: u64,
}

/// A metadata daemon's data directory and the raft replicas that run on it in this process.
#[derive(Debug)]
pub struct Store {
    kind: pb::StoreKind,
    name: &'static str,
    host: String,
    secret: Secret,
    shuckle: Vec<String>,
    directory: Mutex<DataDirectory>,
    birthmark: u64,
    device: u64,
    cluster: Arc<OnceLock<ClusterId>>,
    handle: Handle,
    runner: Runner,
    quorum: Arc<Quorum>,
    meter: Arc<Meter>,
    loads: Arc<Loads>,
    /// Distinguishes this run of the process from earlier ones.
    boot: u64,
    /// Triggers a heartbeat, because the leader or the members of a group have changed.
    heartbeat_trigger: Arc<Notify>,
    /// A value that summarized the progress of membership changes at the last heartbeat, and the number of
    /// consecutive heartbeats for which that value has not changed.
    changing: Mutex<(Option<u64>, u32)>,
}

/// A store's connection to the cluster that it has joined.
#[derive(Debug, Clone)]
pub struct Joined {
    pub registry: Registry,
    pub map: MapWatch,
}

impl Joined {
    pub fn cluster(&self) -> ClusterId {
        self.registry.cluster()
    }
}

impl Store {
    /// Opens the data directory and applies each replica's log to its state. Blocks, and must be called
    /// within a tokio runtime, on a thread that may block.
    ///
    /// # Errors
    /// Fails if the directory does not belong to this service, if the log cannot be read, or if the log is
    /// damaged and no other replica has its data.
    pub fn open<M, Of, On>(settings: Settings, machine_of: Of, on_event: On) -> Result<Store, StartError>
    where
        M: Machine + Send + 'static,
        M::Effect: Send + 'static,
        Of: Fn(GroupId) -> Option<M> + Clone + Send + 'static,
        On: FnMut(Event<M::Effect>) + Clone + Send + 'static,
    {
        let heartbeat_trigger = Arc::new(Notify::new());
        let role_changed = Arc::clone(&heartbeat_trigger);
        let mut on_event = on_event;
        let on_event = move |event: Event<M::Effect>| {
            if matches!(event, Event::Role(..)) {
                role_changed.notify_one();
            }
            on_event(event);
        };
        let Settings { data, kind, host, secret, shuckle, read_lease, snapshot_bytes_per_second } = settings;
        let boot = getrandom::u64().map_err(|error| StartError::Entropy(error.to_string()))?;
        let name = name(kind);
        let mut directory = DataDirectory::open(&data, name)?;
        let cluster = directory.cluster();
        secret.gate().learn_level(directory.closed_below());
        let store = directory.store();
        let may_start_empty = || match &shuckle[..] {
            // This is a registry without peers, or `eggsctl up` on a single host, so no other store can have
            // a copy.
            [_] if kind == pb::StoreKind::StoreShuckle || is_run_by_up(&data) => {
                Err(others::NO_OTHER.to_owned())
            }
            _ => tokio::runtime::Handle::current()
                .block_on(others::wait_for_other_replicas(store, &shuckle, &secret, cluster)),
        };
        let options = StoreOptions { name, read_lease, snapshot_bytes_per_second };
        let (handle, runner) = start(&mut directory, &options, may_start_empty, machine_of, on_event)?;
        let known = OnceLock::new();
        if let Some(cluster) = cluster {
            // The cluster id is known from an earlier run, so peers can be verified even while the registry
            // (shuckle) is unreachable.
            handle.join(cluster, secret.clone());
            let _ = known.set(cluster);
        }
        Ok(Store {
            kind,
            name,
            host,
            secret,
            shuckle,
            birthmark: directory.birthmark(),
            device: eggs_daemon::device::of(directory.path()),
            directory: Mutex::new(directory),
            cluster: Arc::new(known),
            quorum: Arc::new(Quorum::new(handle.clone())),
            meter: Arc::default(),
            loads: Arc::default(),
            handle,
            runner,
            boot,
            heartbeat_trigger,
            changing: Mutex::default(),
        })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Returns the cell that holds the cluster id once it is known.
    pub fn cluster(&self) -> &Arc<OnceLock<ClusterId>> {
        &self.cluster
    }

    /// Returns the helper that explains why groups make no progress.
    pub fn quorum(&self) -> &Arc<Quorum> {
        &self.quorum
    }

    /// Returns the per-shard request counters, which are reported in heartbeats.
    pub fn loads(&self) -> &Arc<Loads> {
        &self.loads
    }

    /// Creates the `Shell` for the request handler of this store's service.
    pub fn shell(&self, options: ShellOptions) -> Shell {
        let relay = Relay::new(self.handle.clone(), self.secret.clone(), self.name);
        Shell::new(self.handle.clone(), Arc::clone(&self.quorum), relay, Arc::clone(&self.meter), options)
    }

    /// Returns the handler for messages from other stores. Pass it to the port's single call of
    /// `peer_streams`.
    pub fn peers(&self) -> PeerHandler {
        self.handle.peers()
    }

    /// Checks the store's health, and returns the reason as an error if it is unhealthy.
    pub fn health(&self) -> Result<(), String> {
        if self.cluster.get().is_none() {
            return Err("has not joined a cluster yet".to_owned());
        }
        let unchecked = self.handle.unchecked();
        if unchecked > 0 {
            return Err(format!("checking its replicas after startup: {unchecked} left"));
        }
        clock_problem(self.handle.clock_offset()).map_or(Ok(()), Err)
    }

    /// Finds the cluster, records in the data directory that it belongs to that cluster, and begins to watch
    /// the cluster map. Returns `None` if `stop` was cancelled first.
    ///
    /// # Errors
    /// Fails only on problems that retrying cannot solve.
    pub fn join<'a>(
        &'a self,
        with_keys: bool,
        stop: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<Option<Joined>, StartError>> {
        Box::pin(async move {
            let expected = self.directory.lock().cluster();
            let joined = Registry::join(&self.shuckle, Some(self.secret.clone()), expected, stop).await;
            let registry = match joined {
                Err(JoinError::Stopped { .. }) => return Ok(None),
                joined => joined?,
            };
            self.claim(registry.cluster(), registry.level())?;
            let map = registry.watch(with_keys, stop.clone());
            self.quorum.watch(map.clone());
            Ok(Some(Joined { registry, map }))
        })
    }

    /// Joins a cluster whose id is already known and which has switched to the feature level `level`. The
    /// registry uses this for its own store, because it creates the cluster.
    ///
    /// # Errors
    /// Fails if the directory belongs to another cluster or cannot be written.
    pub fn claim(&self, cluster: ClusterId, level: u32) -> Result<(), StartError> {
        self.directory.lock().claim(cluster)?;
        self.directory.lock().close_below(level)?;
        self.secret.gate().learn_level(level);
        let _ = self.cluster.set(cluster);
        self.handle.join(cluster, self.secret.clone());
        Ok(())
    }

    /// Enables TLS on this store's port for other hosts, which reach it at `advertised`.
    pub fn encrypted(&self, routes: Routes, advertised: &str) -> Routes {
        routes.encrypted(&self.secret, &self.cluster, advertised)
    }

    /// Tells the other stores that this one is reached at `advertised`.
    pub fn reachable_at(&self, advertised: &str) {
        self.handle.addresses(vec![(self.handle.store(), advertised.to_owned())]);
    }

    /// Registers under the address `advertised`, then sends heartbeats and follows the cluster map until
    /// `stop` is cancelled. Transfers its leaderships before it returns.
    ///
    /// # Errors
    /// Fails on problems that retrying cannot solve, or if the consensus thread has stopped.
    pub fn serve<'a>(
        &'a self,
        joined: &'a Joined,
        advertised: &'a str,
        reported: &'a (dyn Fn() -> BoxFuture<'a, Reported> + Sync),
        stop: CancellationToken,
    ) -> BoxFuture<'a, Result<(), StartError>> {
        Box::pin(async move {
            self.reachable_at(advertised);
            let asked_at = Mutex::new(Instant::now());
            let answered = |answer: Result<&pb::Registered, &pb::Error>| {
                if let Ok(pb::Registered { clock: Some(cluster), .. }) = answer {
                    let age = asked_at.lock().elapsed();
                    self.handle.with_clock(|clock| clock.follow(cluster, age));
                }
                false
            };
            let report = || {
                *asked_at.lock() = Instant::now();
                let reported = reported();
                async { self.report(advertised, reported.await, &joined.map).await }
            };
            let registered = || tracing::info!(store = %self.handle.store(), host = self.host, "registered");
            let heartbeat = joined.registry.beat(report, registered, answered, &self.heartbeat_trigger, stop);
            tokio::select! {
                result = heartbeat => result?,
                () = self.follow(joined.map.clone()) => {}
                () = self.keep_saving_clock() => {}
                why = self.handle.stopped() => {
                    let why = why.unwrap_or_else(|| "a stop was requested".to_owned());
                    return Err(StartError::Failed { name: self.name, why });
                }
            }
            self.hand_over().await;
            Ok(())
        })
    }

    async fn keep_saving_clock(&self) {
        loop {
            let handle = self.handle.clone();
            let _ = tokio::task::spawn_blocking(move || handle.save_clock()).await;
            tokio::time::sleep(SAVE_CLOCK_INTERVAL).await;
        }
    }

    /// Applies each new cluster map. Also reapplies the current map periodically, because a replica may have
    /// been created in the meantime.
    async fn follow(&self, mut map: MapWatch) {
        loop {
            match tokio::time::timeout(REPEAT_INTERVAL, map.changed()).await {
                Ok(true) | Err(_) => {
                    let map = map.get();
                    self.close_to_older(&map);
                    self.handle.follow(map);
                }
                Ok(false) => std::future::pending::<()>().await,
            }
        }
    }

    /// Prevents older versions from opening the data directory once the whole cluster runs the new version.
    /// Groups use no new features until all stores have reported that they did this, so a store that is
    /// downgraded before then finds no data that it cannot read.
    fn close_to_older(&self, map: &pb::ClusterMapReply) {
        let closed = self.directory.lock().close_below(level::of_cluster(map));
        match closed {
            Ok(false) => {}
            Ok(true) => self.heartbeat_trigger.notify_one(),
            Err(error) => tracing::warn!(%error, "the cluster cannot use this version's new features yet"),
        }
    }

    /// Finishes the accepted requests and makes the state durable. Blocks until that is done.
    pub fn stop(self) {
        self.runner.stop();
    }

    async fn report(&self, advertised: &str, mut reported: Reported, map: &MapWatch) -> Op {
        let status = self.handle.status().await;
        let weight = |group: GroupId| reported.weights.get(&group).copied().unwrap_or(0);
        let led = status.into_iter().filter(|status| status.leader).map(|status| {
            let weight = weight(status.group);
            let spans = reported.spans.remove(&status.group);
            let (requests, busiest_directory) = self.loads.report(status.group);
            let disks_hash = reported.disks_hash;
            let waiting_bytes = reported.waiting_bytes.get(&status.group).copied().unwrap_or(0);
            pb::LedGroup {
                spans,
                disks_hash,
                requests,
                busiest_directory,
                waiting_bytes,
                ..led(status, weight)
            }
        });
        let led: Vec<pb::LedGroup> = led.collect();
        // Other hosts wait for each step of a membership change, so send the next heartbeat immediately until
        // the members are the wanted ones. These early heartbeats stop if the change makes no progress for a
        // long time.
        let mark = changing(&led, &map.get());
        let mut last = self.changing.lock();
        *last = if mark == last.0 { (mark, last.1.saturating_add(1)) } else { (mark, 0) };
        if mark.is_some() && last.1 < EAGER_BEATS {
            self.heartbeat_trigger.notify_one();
        }
        drop(last);
        let clock_offset = self.handle.clock_offset();
        let full = self.handle.is_almost_full();
        let no_room = || full.then(|| "the disk that holds its data is almost full".to_owned());
        Op::RegisterStore(pb::RegisterStore {
            id: self.handle.store().0,
            kind: self.kind as i32,
            host: self.host.clone(),
            address: advertised.to_owned(),
            clock_offset,
            problem: clock_problem(clock_offset).or_else(no_room).unwrap_or_default(),
            led,
            transactions: reported.transactions,
            slow_transactions: reported.slow,
            boot: self.boot,
            clock_lead: u64::try_from(self.handle.clock_lead().as_nanos()).unwrap_or(u64::MAX),
            clock: Some(pb::ClockReport {
                is_synchronized: eggs_wire::is_clock_synchronized(),
                ..self.handle.with_clock(|clock| clock.report())
            }),
            level: LEVEL,
            full,
            closed_below: self.directory.lock().closed_below(),
            birthmark: self.birthmark,
            device: self.device,
            unheard: self.handle.unheard().iter().map(|store| store.0).collect(),
            traffic: Some(self.meter.traffic()),
            unchecked: u32::try_from(self.handle.unchecked()).unwrap_or(u32::MAX),
        })
    }

    /// Transfers this store's leaderships, so that the other replicas do not first have to detect that it has
    /// stopped.
    async fn hand_over(&self) {
        let leads = |status: &GroupStatus| status.leader && status.membership.voters.len() > 1;
        if !self.handle.status().await.iter().any(leads) {
            return;
        }
        self.handle.hand_over();
        let handed_over = async {
            while self.handle.status().await.iter().any(leads) {
                tokio::time::sleep(HAND_OVER_PAUSE).await;
            }
        };
        if tokio::time::timeout(HAND_OVER_MAX, handed_over).await.is_err() {
            tracing::warn!("could not transfer leadership of all groups to other hosts");
        }
    }
}

fn name(kind: pb::StoreKind) -> &'static str {
    match kind {
        pb::StoreKind::StoreShard => "shard",
        pb::StoreKind::StoreCrossdir => "crossdir",
        pb::StoreKind::StoreShuckle => "shuckle",
        pb::StoreKind::StoreUnspecified => "store",
    }
}

/// Returns a description of the problem if the clock is too far from the other hosts' clocks for this store
/// to lead.
fn clock_problem(offset_ns: i64) -> Option<String> {
    let off = Duration::from_nanos(offset_ns.unsigned_abs());
    if off <= CLOCK_OFFSET_MAX {
        return None;
    }
    let side = if offset_ns > 0 { "ahead of" } else { "behind" };
    Some(format!("its clock is {} ms {side} the other hosts', so it will not act as leader", off.as_millis()))
}

/// Returns a progress marker for the locally led groups whose members differ from the wanted members or from
/// those in the map. The marker changes with every step of a membership change. Returns `None` if there are
/// no such groups.
fn changing(led: &[pb::LedGroup], map: &pb::ClusterMapReply) -> Option<u64> {
    let differs = |led: &&pb::LedGroup| {
        let place = map.groups.iter().find(|place| place.group == led.group);
        place.is_some_and(|place| {
            !led.learners.is_empty()
                || led.conf_index != place.conf_index
                || place.wanted.len() != led.voters.len()
                || !place.wanted.iter().all(|store| led.voters.contains(store))
        })
    };
    led.iter().filter(differs).fold(None, |mark, led| {
        let sent: u64 = led.progress.iter().map(|progress| progress.snapshot_sent).sum();
        Some(mark.unwrap_or(0).wrapping_add(led.conf_index).wrapping_add(sent).wrapping_add(1))
    })
}

/// Returns whether a running `eggsctl up` owns this store. If so, the store's list of registry addresses
/// covers every host, so a single entry means that the cluster has a single host.
fn is_run_by_up(store: &Path) -> bool {
    store.parent().is_some_and(|above| {
        DataDirectory::peek(above, "embedded").is_ok_and(|cluster| cluster.is_some())
            && Lock::take(above).is_err()
    })
}

fn led(status: GroupStatus, weight: u64) -> pb::LedGroup {
    let progress = status.progress.iter().map(|progress| pb::ReplicaProgress {
        store: progress.store.0,
        matched_index: progress.matched_index,
        snapshot_sent: progress.snapshot_sent,
        snapshot_total: progress.snapshot_total,
    });
    let membership = pb::Membership::from(&status.membership);
    pb::LedGroup {
        group: u32::from(status.group.0),
        term: status.term,
        applied_index: status.applied_index,
        log_bytes: status.log_bytes,
        progress: progress.collect(),
        voters: membership.voters,
        learners: membership.learners,
        conf_index: membership.index,
        weight,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_marker_is_none_when_members_are_as_wanted() {
        let place = pb::GroupPlace { group: 1, conf_index: 4, wanted: vec![1, 2], ..Default::default() };
        let map = pb::ClusterMapReply { groups: vec![place], ..Default::default() };
        let led = pb::LedGroup { group: 1, conf_index: 4, voters: vec![2, 1], ..Default::default() };
        assert_eq!(changing(std::slice::from_ref(&led), &map), None);
        let steps = [
            pb::LedGroup { learners: vec![3], ..led.clone() },
            pb::LedGroup { conf_index: 5, ..led.clone() },
            pb::LedGroup { conf_index: 6, voters: vec![1], ..led },
        ];
        let marks = steps.map(|led| changing(&[led], &map));
        assert!(marks.iter().all(Option::is_some) && marks[0] != marks[1] && marks[1] != marks[2]);
    }

    #[test]
    fn a_clock_within_the_bound_is_no_problem() {
        let bound = i64::try_from(CLOCK_OFFSET_MAX.as_nanos()).unwrap();
        assert_eq!((clock_problem(bound), clock_problem(-bound), clock_problem(0)), (None, None, None));
        assert!(clock_problem(bound + 1).unwrap().contains("ms ahead of"));
        assert!(clock_problem(i64::MIN).unwrap().contains("ms behind"));
    }
}
