//! Operations on whole directory trees of an EggsFS cluster. They are what `eggsctl` runs.
//!
//! Each operation is a method of [`Trees`]. It takes options, prints nothing, and returns a summary of what it did.
//!
//! Like `cp -r`, an operation continues after a path that is refused. It reports each one to the [`Observer`] at once, and fails at
//! the end with [`ErrorKind::Incomplete`]. A [`Failed`] operation still has its summary.

mod checksum;
mod directory_paths;
mod error;
mod find;
pub mod glob;
mod history;
mod in_order;
mod inspect;
mod list;
pub mod moment;
mod observer;
pub mod path;
pub mod policy;
mod progress;
mod publish;
mod purge;
mod remove;
mod retention;
mod run;
pub mod sizes;
mod snapshot;
mod spread;
pub mod times;
mod totals;
mod tree_path;
mod verify;
mod walk;

use std::fmt;
use std::sync::Arc;

use eggs_client::Client;

pub use checksum::{Algorithm, Checksum, ChecksumOptions};
pub use directory_paths::DirectoryPaths;
pub use eggs_glob::Pattern;
pub use error::{Error, ErrorKind, Failed, Hint, Result, posix_words};
pub use find::FindOptions;
pub use history::{Earlier, History, Revision};
pub use in_order::WalkOptions;
pub use inspect::{Details, Inspection, rebuilt_blocks};
pub use list::{ListedEntry, ListingOptions, Order};
pub use moment::Moment;
pub use observer::{Event, Observer};
pub use path::ClusterPath;
pub use progress::{Counts, Progress};
pub use publish::Published;
pub use purge::{PurgeOnly, PurgeOptions, Purged};
pub use remove::{RemoveOptions, Removed};
pub use retention::{Collectable, FormerPolicy, KeptUntil};
pub use snapshot::{SnapshotOf, SnapshotOptions};
pub use spread::Disks;
pub use totals::{Totals, TotalsOptions};
pub use tree_path::TreePath;
pub use verify::{Verification, VerifyOptions};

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
