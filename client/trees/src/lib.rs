//! Operations on whole directory trees of an EggsFS cluster. `eggsctl` is built on these operations.
//!
//! Each operation is a method of [`Trees`]. It takes options, prints nothing, and returns a summary of what
//! it did.
//!
//! To read history, pass a [`View`](eggs_client::View) of a past instant. Operations that also write have the
//! option `at` instead.
//!
//! Like `cp -r`, an operation continues after an error on one path. It reports each such error to the
//! [`Observer`] immediately, and fails at the end with [`ErrorKind::Incomplete`]. A [`Failed`] operation
//! still has its summary.
//!
//! This example synchronizes the local folder `photos` to `/photos` in the cluster at `address`:
//!
//! ```
//! use eggs_client::Client;
//! use eggs_trees::{SyncOptions, Trees};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let folder = tempfile::tempdir()?;
//! # std::env::set_current_dir(&folder)?;
//! # std::fs::create_dir("photos")?;
//! # ["photos/a.jpg", "photos/b.tmp"].iter().try_for_each(|path| std::fs::write(path, "pixels"))?;
//! # let (data, listen) = (folder.path().join("cluster"), ([127, 0, 0, 1], 0).into());
//! # let config = eggs_embedded::Config { data, listen, disks: None, replicas: None, read_lease: false, janitor: None };
//! # let cluster = eggs_embedded::Cluster::start(config).await?;
//! # let address = cluster.address().to_string();
//! let client = Client::builder().address(address).connect().await?;
//! let (source, destination) = ("photos".parse()?, "eggs:/photos".parse()?);
//! let options = SyncOptions::new().delete(true).exclude("*.tmp".parse()?);
//! let synced = Trees::new(&client).sync(&source, &destination, &options).await?;
//! println!("copied: {}, removed: {}", synced.copied.files, synced.removed);
//! client.close().await;
//! # assert_eq!((synced.copied.files, synced.copied.bytes), (1, 6));
//! # cluster.stop().await;
//! # Ok(())
//! # }
//! ```

mod bench;
mod bucket;
mod cache;
mod checksum;
mod contents;
mod copy;
mod copy_options;
mod damage;
mod deleted_path;
mod diff;
mod directory_paths;
mod entries;
mod error;
mod find;
mod find_options;
mod follow;
mod get;
pub mod glob;
mod has_file;
mod history;
mod history_space;
mod in_order;
mod inspect;
mod list;
mod local;
mod lookout;
mod missed_moves;
pub mod moment;
mod move_across;
mod multipart;
mod object_version;
mod observer;
mod options;
mod overlap;
mod own_directories;
mod owner;
mod pages;
pub mod path;
mod placeholders;
pub mod policy;
mod policy_text;
mod progress;
mod publish;
mod purge;
mod put;
mod remove;
mod retention;
mod run;
pub mod sizes;
mod snapshot;
mod source_names;
mod space_advice;
mod spread;
mod survival;
mod sync;
pub mod times;
mod totals;
mod transfer;
mod trash;
mod tree_path;
mod undelete;
mod unfinished;
mod usage;
mod verify;
mod walk;
mod watch;
mod xattrs;

use std::fmt;
use std::sync::Arc;

use eggs_client::Client;
use futures_util::future::BoxFuture;

pub use bench::{BENCH_JOBS, BENCH_SMALL_BYTES, Bench, BenchOptions, BenchStep, Measured, bench_local};
pub use cache::{CacheAction, CacheTotals};
pub use checksum::{Algorithm, Checksum, ChecksumOptions};
pub use copy_options::{Copied, CopyOptions, NotKept};
pub use diff::Differences;
pub use directory_paths::DirectoryPaths;
pub use eggs_glob::Pattern;
pub use entries::{Change, Difference, ListedEntry, Totals};
pub use error::{About, Error, ErrorKind, Failed, Hint, Result, posix_words};
pub use find_options::FindOptions;
pub use follow::{FollowOptions, Follower, Round};
#[doc(hidden)]
pub use has_file::has_file;
pub use history::{Earlier, History, Revision};
pub use history_space::{HistorySpace, Thoroughness};
pub use in_order::WalkOptions;
pub use inspect::{Details, Inspection, rebuilt_blocks};
pub use list::{ListingOptions, Order};
pub use moment::Moment;
pub use multipart::MultipartUpload;
pub use object_version::ObjectVersion;
pub use observer::{Event, Observer, Restart, SyncChange};
pub use own_directories::OwnDirectory;
pub use owner::ChownOptions;
pub use path::ClusterPath;
pub use progress::{Counts, Progress};
pub use publish::Published;
pub use purge::{PurgeOnly, PurgeOptions, Purged, Spared};
pub use put::Input;
pub use remove::{RemoveOptions, Removed};
pub use retention::{Collectable, FormerPolicy, KeptUntil};
pub use snapshot::{SnapshotOf, SnapshotOptions};
pub use source_names::SourceNames;
pub use space_advice::{is_space_short, upload_advice};
pub use spread::Disks;
pub use survival::Survival;
pub use sync::Synced;
pub use sync::ends::Location;
pub use sync::options::SyncOptions;
pub use sync::patterns::SyncPattern;
pub use totals::TotalsOptions;
pub use transfer::RESUMED_BYTES_MIN;
pub use transfer::destination::own_attributes;
pub use trash::TrashPage;
pub use tree_path::TreePath;
pub use undelete::{UndeleteOptions, Undeleted, UndeletedContents};
pub use unfinished::UnfinishedFile;
pub use usage::DirectoryUsage;
pub use verify::{Verification, VerifyOptions};
pub use watch::{Batch, Watch, WatchOptions};

/// An operation that returns its summary `S` even if it fails.
pub type Operation<'a, S> = BoxFuture<'a, Result<S, Failed<S>>>;

/// Runs operations on trees with one client. Clones are cheap.
#[derive(Clone)]
pub struct Trees {
    client: Client,
    observer: Arc<dyn Observer>,
    progress: Progress,
}

impl Trees {
    pub fn new(client: &Client) -> Trees {
        Trees { client: client.clone(), observer: Arc::new(|_: Event<'_>| ()), progress: Progress::new() }
    }

    /// Reports the events of later operations to `observer`.
    #[must_use]
    pub fn observer(self, observer: impl Observer) -> Trees {
        Trees { observer: Arc::new(observer), ..self }
    }

    /// Counts the files and bytes of later operations in `progress`, which another task may read meanwhile.
    #[must_use]
    pub fn progress(self, progress: &Progress) -> Trees {
        Trees { progress: progress.clone(), ..self }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }
}

impl fmt::Debug for Trees {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trees").field("client", &self.client).finish_non_exhaustive()
    }
}
