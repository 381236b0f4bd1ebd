//! The client library: a cluster as files and directories.
//!
//! ```no_run
//! # async fn example() -> eggs_client::Result<()> {
//! use eggs_client::{Client, CreateOptions, Options};
//! let client = Client::connect(Options::new("127.0.0.1:5000")).await?;
//! client.mkdir_all("/data").await?;
//! client.put_bytes("/data/hello", "hello".into(), &CreateOptions::default()).await?;
//! let contents = client.open("/data/hello").await?.read_all(1 << 20).await?;
//! # Ok(()) }
//! ```
//!
//! Paths are absolute and may have any bytes (`impl AsRef<[u8]>`: `&str`, `String`, `&[u8]`, `Vec<u8>`,
//! `Bytes`). A symbolic link in the middle of a path is followed. One at the end is followed by calls that
//! use what it leads to, such as [`Client::open`], [`Client::list`] and [`Client::directory`], but not by
//! calls about the name itself, such as [`Client::stat`], [`Client::rename`] and [`Client::unlink`].
//!
//! Names are not cached: every call with a path looks it up, with one request per host on the way. A program
//! that does much in one directory should use a [`Directory`], which needs no look-up. Like a directory
//! descriptor, it stays the same directory whatever happens to its name.
//!
//! Every instant of the past can be read as the present is: [`Client::at`].
//!
//! A closed cluster answers only clients with a login: [`Client::connect`] finds the [`Login`] of its user,
//! and [`Client::connect_as`] takes one.
//!
//! It is safe to drop any future or writer before its end. An operation that was not acknowledged may or may
//! not have happened, and a file that was not finished has no name.

mod admin;
mod compat;
mod contents;
mod error;
mod link;
mod metrics;
mod names;
mod past;
mod types;
// The janitor and `eggsctl` are other crates, so they need it to be public. It is hidden because other programs need nothing of it, and it
// changes with the janitor.
#[doc(hidden)]
pub mod upkeep;

use std::sync::Arc;
use std::time::Instant;

use eggs_client_core::layout::Rules;
use eggs_proto::{ClusterId, InodeId, Time};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use link::call;
use link::connection::Shared;
use upkeep::Keepers;

pub use admin::invitation::{Invitation, Membership};
pub use admin::mounts::{KnownMount, KnownMounts, MountReport, MountWarnings};
pub use admin::space::Space;
pub use contents::explain::Explanation;
pub use contents::put_many::SMALL_FILE_BYTES_MAX;
pub use contents::read_many::{ManyReader, ReadFile};
pub use contents::reader::stream::FileStream;
pub use contents::reader::{Beginning, FileReader};
pub use contents::span_reader::{FetchEnd, FetchTold};
pub use contents::verify::{Finding, Verified};
pub use contents::writer::FileWriter;
pub use error::{ClientError, Refusal, Result};
pub use link::hops::Hop;
pub use link::login::Login;
pub use metrics::{Metrics, RequestMetrics};
pub use names::file_time::{file_time, system_time};
pub use names::listing::Listing;
pub use names::publish::{DroppedPolicy, Publication, PublishError};
pub use names::removals::PUBLISH_PAUSE;
pub use names::view::{DirectoryView, View};
pub use past::deleted::{Deaths, LastDeaths};
pub use past::snapshots::Snapshot;
pub use past::versions::{Came, OtherName, Version, Versions, Went};
pub use types::*;
#[doc(hidden)]
pub use upkeep::{BlockVerdict, Placement, Rewrite};

/// A connection to a cluster; clones share it.
///
/// Its methods are sorted by subject: names and attributes (`names`), reading and writing (`contents`), and the
/// cluster as a whole (`cluster`). What only the janitor needs is in `upkeep`, which is not documented here.
#[derive(Debug, Clone)]
pub struct Client {
    shared: Arc<Shared>,
    pinned: Arc<Mutex<Option<Pinned>>>,
}

/// All snapshots, and when they were read.
type Pinned = (Instant, Arc<Keepers>);

/// A directory that was found once, so that calls need no look-up.
#[derive(Debug, Clone)]
pub struct Directory {
    client: Client,
    inode: InodeId,
    policies: Arc<Policies>,
    rules: Arc<Rules>,
    /// Its path when it was found, for people.
    text: Arc<str>,
}

impl Client {
    fn new(shared: Arc<Shared>) -> Client {
        Client { shared, pinned: Arc::default() }
    }

    /// Finds the cluster by asking shuckle, at whichever of the addresses answers. Tries until
    /// `options.timeout`.
    ///
    /// Without [`Options::secret`], the client uses the login in the file that `EGGS_LOGIN_FILE` names, or else the one that
    /// `eggsctl login` has stored, if that is for one of the addresses. A closed cluster needs a login, unless it runs on this host as the
    /// same user. The file of the login gets the addresses of hosts that join the registry later.
    pub fn connect(options: Options) -> BoxFuture<'static, Result<Client>> {
        Box::pin(async move {
            let login = match &options.secret {
                Some(_) => None,
                None => Login::find_for(&options.shuckle)?,
            };
            let is_unused = login.is_none() && options.secret.is_none();
            let file = login.as_ref().and_then(|_| Login::file());
            let joined = call::join(options, login, file).await;
            let joined = joined.map_err(|error| if is_unused { Login::explain(error) } else { error });
            Ok(Client::new(joined?))
        })
    }

    /// Connects to the cluster of a login, and as its user. The login has the addresses, so [`Options::shuckle`] is ignored, and
    /// [`Options::secret`] as well.
    pub fn connect_as(options: Options, login: Login) -> BoxFuture<'static, Result<Client>> {
        Box::pin(async move {
            let options = Options { shuckle: login.addresses.clone(), secret: None, ..options };
            Ok(Client::new(call::join(options, Some(login), None).await?))
        })
    }

    pub fn cluster_id(&self) -> ClusterId {
        self.shared.cluster
    }

    /// The cluster's time, which is later than everything that this client has seen. It does not depend on
    /// the clock of this host, which may be wrong.
    pub fn now(&self) -> Time {
        self.shared.now()
    }

    pub fn options(&self) -> &Options {
        &self.shared.options
    }

    /// What this client and its clones have done since it connected: requests, their latencies, and bytes.
    pub fn metrics(&self) -> Metrics {
        self.shared.counters.snapshot()
    }

    /// Waits for background work: giving up the files of dropped writers, and reporting damaged blocks.
    pub async fn close(&self) {
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
        self.shared.tasks.reopen();
    }
}
