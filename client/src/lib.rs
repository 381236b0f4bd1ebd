#![doc = include_str!("tour.md")]

// The manual lists the methods of `Client` in the order of the module groups below.
mod batches;
mod builder;
mod cache;
mod connection;
mod error;
mod metrics;
mod names;
mod own;
mod totals;
mod types;

mod contents;
mod past;

mod keys;
mod locks;

mod exposure;
mod publish;
mod settings;

mod admin;
mod compat;
// This module is public because the janitor and `eggsctl` are separate crates. It is hidden because other
// programs do not need it, and because it changes with the janitor.
#[doc(hidden)]
pub mod upkeep;
// This module is public but hidden, because only gateways and servers need it.
#[doc(hidden)]
pub mod internal;

use std::sync::Arc;
use std::time::Instant;

use eggs_client_core::layout::Rules;
use eggs_proto::{ClusterId, Date};
use parking_lot::Mutex;

use connection::shared::ClientShared;
use upkeep::Keepers;

#[doc(hidden)]
pub use admin::access_keys::OpenAccessKey;
pub use admin::access_keys::{AccessKey, NewAccessKey};
pub use admin::activity::{Activity, Load, Program};
pub use admin::events::{AuditEntry, ClusterEvent, HistoryPage, Problem};
pub use admin::exports::{Export, LeftOut};
pub use admin::fsck::loans::FsckLoans;
pub use admin::grants::{Grant, WiderRight};
pub use admin::history::{
    BusyClient, CacheUse, ClusterHistory, DiskUsage, Forecast, HistoryRange, HistorySample,
};
pub use admin::invitation::{Invitation, Membership};
pub use admin::mounts::{KnownMount, KnownMounts, MountReport, MountRoot, MountWarnings};
#[doc(hidden)]
pub use admin::share_links::in_url;
pub use admin::share_links::{NewShareLink, ShareLink, ShareOptions};
pub use admin::space::{Room, Space};
pub use admin::user_groups::UserGroup;
pub use admin::users::{Account, ClusterRole, Expiry, Identity, UserSettings};
pub use builder::ClientBuilder;
pub use cache::{Cache, CacheSettings, CacheUsage, Pruned};
pub use connection::caches::PeerSettings;
pub use connection::holding::{Durable, LateFailure};
pub use connection::hops::Hop;
pub use connection::in_use::InUse;
pub use connection::lease::Fence;
#[doc(hidden)]
pub use connection::lease::Lease;
pub use connection::login::Login;
#[doc(hidden)]
pub use connection::visitors::PassIssuer;
pub use contents::cached::Cached;
#[doc(hidden)]
pub use contents::damage::{DamageSearch, KnownDamage};
#[doc(hidden)]
pub use contents::eden::parked::Parked;
pub use contents::explain::Explanation;
pub use contents::from_peers::{AtPeer, Peer};
#[doc(hidden)]
pub use contents::home::Home;
pub use contents::new_entry::NewEntry;
pub use contents::put_many::SMALL_FILE_BYTES_MAX;
pub use contents::read_many::{ManyReader, ReadFile};
#[doc(hidden)]
pub use contents::reader::known::{ClosedFile, WrittenVersion};
pub use contents::reader::stream::FileStream;
pub use contents::reader::{Beginning, FileReader, Piece};
pub use contents::span_reader::{FetchEnd, FetchTold};
pub use contents::verify::{Finding, Verified};
pub use contents::writer::FileWriter;
#[doc(hidden)]
pub use eggs_client_core::pieces::Limits as PieceLimits;
#[doc(hidden)]
pub use eggs_client_core::quota::{Amount, Headroom};
#[doc(hidden)]
pub use eggs_client_core::versions as key_versions;
pub use eggs_proto::pb::VersioningChange;
pub use eggs_proto::retention::Lifetime;
pub use eggs_proto::{InodeId, Time};
pub use error::{ClientError, Refusal, Result};
pub use keys::{Key, KeyChange, KeyValue, KeyWatch};
pub use locks::{Guard, NewLock};
pub use metrics::{CacheMetrics, Metrics, RequestMetrics};
#[doc(hidden)]
pub use names::changed::SomeNames;
pub use names::file_time::{file_time, system_time};
pub use names::listing::Listing;
pub use names::removals::{PUBLISH_PAUSE, RemovalState};
pub use names::view::{DirectoryView, View};
#[doc(hidden)]
pub use names::walk_nofollow::Reached;
pub use past::deleted::{Deaths, LastDeaths};
#[doc(hidden)]
pub use past::key_deletion::{Dropped, Marked};
#[doc(hidden)]
pub use past::key_place::KeyPlace;
#[doc(hidden)]
pub use past::key_versions::{KeyVersions, SomeVersions};
pub use past::object_lock::{LockChange, ObjectLock};
#[doc(hidden)]
pub use past::purge::OnLock;
pub use past::snapshots::{ListedSnapshot, Snapshot};
pub use past::versions::{Came, OtherName, Version, Versions, Went};
pub use publish::{Publication, PublishError};
pub use settings::handover::DroppedPolicy;
pub use settings::lifetimes::LifetimeChange;
pub use totals::census::{Census, Changes, ChildChanges};
pub use totals::limits::Limits;
#[doc(hidden)]
pub use totals::quota::Claim;
pub use totals::usage::{ChildUsage, Quota, Usage};
pub use types::*;
#[doc(hidden)]
pub use upkeep::{BlockVerdict, Placement, Rewrite};

/// A connection to a cluster; clones share it.
///
/// | to | call |
/// |---|---|
/// | connect | [`builder`](Self::builder), [`close`](Self::close), [`metrics`](Self::metrics) |
/// | create | [`make`](Self::make), [`mkdir_all`](Self::mkdir_all) |
/// | read | [`open`](Self::open), [`read_paths`](Self::read_paths), [`read_link`](Self::read_link) |
/// | cache | [`use_cache`](Self::use_cache), [`use_peers`](Self::use_peers), [`answer_offline`](Self::answer_offline) |
/// | look up | [`stat`](Self::stat), [`list`](Self::list), [`directory`](Self::directory) |
/// | move | [`rename`](Self::rename), [`exchange`](Self::exchange), [`publish`](Self::publish) |
/// | change | [`set_attributes`](Self::set_attributes), [`set_policy`](Self::set_policy) |
/// | delete | [`unlink`](Self::unlink), [`rmdir`](Self::rmdir), [`purge`](Self::purge) |
/// | use the past | [`at`](Self::at), [`versions`](Self::versions), [`undelete`](Self::undelete), [`snapshots`](Self::snapshots) |
/// | measure and limit | [`census`](Self::census), [`set_quota`](Self::set_quota) |
/// | coordinate | [`lock`](Self::lock), [`key`](Self::key) |
/// | administer | [`cluster_map`](Self::cluster_map), [`space`](Self::space), [`users`](Self::users), [`grant`](Self::grant), [`fsck`](Self::fsck) |
#[derive(Debug, Clone)]
pub struct Client {
    shared: Arc<ClientShared>,
    pinned: Arc<Mutex<Option<CachedSnapshots>>>,
}

/// All snapshots, and when they were read.
type CachedSnapshots = (Instant, Arc<Keepers>);

/// A handle to a resolved directory ([`Client::directory`]), so that calls need no lookup. The handle keeps
/// referring to the same directory whatever happens to its name.
#[derive(Debug, Clone)]
pub struct Directory {
    client: Client,
    inode: InodeId,
    policies: Arc<Policies>,
    rules: Arc<Rules>,
    /// The directory's path when it was resolved, for display.
    text: Arc<str>,
}

/// # The connection
impl Client {
    fn new(shared: Arc<ClientShared>) -> Client {
        Client { shared, pinned: Arc::default() }
    }

    /// Moves the metadata connections to another runtime. A dedicated thread answers a single request sooner
    /// than a runtime whose workers have to wake each other. Block connections stay on the current runtime.
    #[doc(hidden)]
    pub fn make_calls_on(&self, runtime: tokio::runtime::Handle) {
        self.shared.make_calls_on(vec![runtime]);
    }

    /// The id that the cluster got when it was created.
    pub fn cluster_id(&self) -> ClusterId {
        self.shared.cluster
    }

    /// Returns the cluster's time, which is later than everything that this client has seen. The value does
    /// not depend on this host's clock, which may be wrong.
    pub fn now(&self) -> Time {
        self.shared.now()
    }

    /// Returns the date on which object locks and other deadlines are based. This equals [`Client::now`],
    /// unless a wrong clock has at some point moved the cluster's time ahead.
    pub fn date(&self) -> Time {
        self.date_of(self.now())
    }

    /// Limits the number of content reads in flight, and separately the number of writes. Each read or write
    /// accesses the disks of one span. Only the first call has an effect.
    pub fn limit_requests(&self, max: std::num::NonZeroU16) {
        self.shared.read_limit.set(max);
        self.shared.write_limit.set(max);
    }

    /// Returns the date up to which object locks have expired. This is earlier than [`Client::date`] while
    /// the cluster's clocks may be ahead.
    pub fn lock_date(&self) -> Time {
        internal::Internal(self).lock_date().as_time()
    }

    /// Returns [`Client::date`], for computing the expiry of an object lock that should last for a given
    /// time.
    ///
    /// # Errors
    /// Fails while the cluster suspects that its clocks are wrong, since the lock could end much too early or
    /// too late.
    pub async fn sure_date(&self) -> Result<Time> {
        use eggs_rules::doubt::{self, Doubt};
        let mut doubts = doubt::all(&self.cluster_map().await?).into_iter();
        match doubts.find(|doubt| matches!(doubt, Doubt::ClockJump(_) | Doubt::Lead(_))) {
            Some(doubt) => Err(ClientError::Invalid(format!(
                "a lock's expiry time cannot be set reliably now, because {doubt}: see `eggsctl status`"
            ))),
            None => Ok(self.date()),
        }
    }

    /// Converts an instant of the cluster to the date that a correct clock showed at that instant.
    pub fn date_of(&self, instant: Time) -> Time {
        self.shared.map().calendar.date(instant).as_time()
    }

    /// Returns the instant of the cluster at which a correct clock showed this date.
    pub fn instant_at(&self, date: Time) -> Time {
        self.shared.map().calendar.instant(Date(date.0))
    }

    /// The settings with which this client has connected.
    pub fn options(&self) -> &Options {
        &self.shared.options
    }

    /// Returns the metrics of this client and its clones since it connected: requests, their latencies, and
    /// bytes.
    pub fn metrics(&self) -> Metrics {
        let cache = self.shared.partition.get().map(|partition| partition.cache.metrics());
        self.shared.counters.snapshot(cache.unwrap_or_default())
    }

    /// Waits for background work: discarding the files of dropped writers, releasing reserved blocks,
    /// reporting damaged blocks, and filling the cache.
    pub async fn close(&self) {
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
        self.shared.give_back_all_places().await;
        self.shared.tasks.reopen();
        self.report_last_activity().await;
        if let Some(partition) = self.shared.partition.get() {
            partition.flush().await;
        }
    }
}
