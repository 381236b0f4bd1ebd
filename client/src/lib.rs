#![doc = include_str!("tour.md")]

// The manual lists the methods of `Client` in the order of these groups.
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
// The janitor and `eggsctl` are other crates, so they need it to be public. It is hidden because other
// programs need nothing of it, and it changes with the janitor.
#[doc(hidden)]
pub mod upkeep;
// The same for gateways and servers.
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
    pinned: Arc<Mutex<Option<Pinned>>>,
}

/// All snapshots, and when they were read.
type Pinned = (Instant, Arc<Keepers>);

/// A directory that was found once ([`Client::directory`]), so that calls need no look-up. It stays the same
/// directory whatever happens to its name.
#[derive(Debug, Clone)]
pub struct Directory {
    client: Client,
    inode: InodeId,
    policies: Arc<Policies>,
    rules: Arc<Rules>,
    /// Its path when it was found, for people.
    text: Arc<str>,
}

/// # The connection
impl Client {
    fn new(shared: Arc<ClientShared>) -> Client {
        Client { shared, pinned: Arc::default() }
    }

    /// Moves the connections for metadata to another runtime. One thread of its own answers a lone request
    /// sooner than a runtime whose workers wake each other. Connections for blocks stay on the current
    /// runtime.
    #[doc(hidden)]
    pub fn make_calls_on(&self, runtime: tokio::runtime::Handle) {
        self.shared.make_calls_on(vec![runtime]);
    }

    /// The id that the cluster got when it was created.
    pub fn cluster_id(&self) -> ClusterId {
        self.shared.cluster
    }

    /// The cluster's time, which is later than everything that this client has seen. It does not depend on
    /// the clock of this host, which may be wrong.
    pub fn now(&self) -> Time {
        self.shared.now()
    }

    /// The time from which locks and other deadlines count. It is [`Client::now`], unless a wrong clock has
    /// once moved that ahead.
    pub fn date(&self) -> Time {
        self.date_of(self.now())
    }

    /// Keeps at most this many reads of contents in flight, and as many writes. Each asks the disks of one
    /// span. Only the first call counts.
    pub fn limit_requests(&self, most: std::num::NonZeroU16) {
        self.shared.read_limit.set(most);
        self.shared.write_limit.set(most);
    }

    /// Locks have ended up to this date. It is before [`Client::date`] while the clocks may be ahead.
    pub fn lock_date(&self) -> Time {
        internal::Internal(self).lock_date().as_time()
    }

    /// [`Client::date`], for a lock that is to last for a given time.
    ///
    /// # Errors
    /// While the cluster doubts its clocks, since the lock could end much too early or late.
    pub async fn sure_date(&self) -> Result<Time> {
        use eggs_rules::doubt::{self, Doubt};
        let mut doubts = doubt::all(&self.cluster_map().await?).into_iter();
        match doubts.find(|doubt| matches!(doubt, Doubt::ClockJump(_) | Doubt::Lead(_))) {
            Some(doubt) => Err(ClientError::Invalid(format!(
                "no lock can be timed now, because {doubt}: see `eggsctl status`"
            ))),
            None => Ok(self.date()),
        }
    }

    /// What a right clock showed at an instant of the cluster.
    pub fn date_of(&self, instant: Time) -> Time {
        self.shared.map().calendar.date(instant).as_time()
    }

    /// The instant of the cluster at which a right clock showed this date.
    pub fn instant_at(&self, date: Time) -> Time {
        self.shared.map().calendar.instant(Date(date.0))
    }

    /// The settings with which this client has connected.
    pub fn options(&self) -> &Options {
        &self.shared.options
    }

    /// What this client and its clones have done since it connected: requests, their latencies, and bytes.
    pub fn metrics(&self) -> Metrics {
        let cache = self.shared.partition.get().map(|partition| partition.cache.metrics());
        self.shared.counters.snapshot(cache.unwrap_or_default())
    }

    /// Waits for background work: giving up the files of dropped writers and reserved places, reporting
    /// damaged blocks, and filling the cache.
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
