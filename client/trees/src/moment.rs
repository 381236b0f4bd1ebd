//! A point in time as users specify it: either a time or the name of a snapshot.
//!
//! Text that parses as a time always means that time, so a new snapshot never changes the meaning of a
//! script. The exceptions are the forms that an earlier release could only read as a snapshot name, such as
//! `15:00` or `30D`. A snapshot with such a name takes precedence.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use eggs_client::{Came, Client, ClientError, ListOptions, View};
use eggs_proto::Time;

use crate::path::quoted;
use crate::times::Typed;
use crate::{About, ClusterPath, Error, Hint, Result};

/// Prefix that marks the rest as a snapshot name, even if it would parse as a time.
const SNAPSHOT: &str = "snapshot:";

/// A [time](crate::times), or the name of a snapshot.
#[derive(Debug, Clone)]
pub struct Moment {
    text: String,
    /// The parsed time, or the reason why the text is not a time.
    time: Result<Typed, String>,
}

impl Moment {
    /// Parses a time or a snapshot name. A name is not checked here, because only the cluster knows its
    /// snapshots.
    pub fn parse(text: &str) -> Result<Moment, String> {
        match Typed::parse(text) {
            // Text that is empty or contains a slash cannot be a snapshot name either, so report why it is
            // not a time.
            Err(why) if text.is_empty() || text.contains('/') => Err(why),
            time => Ok(Moment { text: text.to_owned(), time }),
        }
    }

    /// Returns the text that a user must type to refer to the snapshot `name`.
    pub fn of_snapshot(name: &str) -> String {
        let is_time = Typed::parse(name).is_ok_and(|time| !time.yields_to_snapshot());
        let is_plain = !is_time && !name.starts_with(SNAPSHOT) && !name.starts_with('-');
        if is_plain { name.to_owned() } else { format!("{SNAPSHOT}{name}") }
    }

    /// Returns the text as it was typed.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the parsed time, or `None` if the text can only be the name of a snapshot.
    pub fn time(&self) -> Option<&Typed> {
        self.time.as_ref().ok()
    }

    /// Resolves to an instant that is not in the future. `paths` determine which snapshot a name refers to.
    pub async fn past(&self, client: &Client, paths: &[ClusterPath]) -> Result<Time> {
        self.read(client, paths, Typed::past_in, |instant| instant).await
    }

    /// Like `past`, but for the end of a period, which may be in the future.
    pub async fn limit(&self, client: &Client, paths: &[ClusterPath]) -> Result<Time> {
        self.read(client, paths, |time, client| time.in_cluster(client, Typed::limit), |instant| instant)
            .await
    }

    /// Like `past`, but for a file timestamp, which may be before 1970.
    pub async fn of_file(&self, client: &Client, paths: &[ClusterPath]) -> Result<SystemTime> {
        self.read(client, paths, |time, _| time.of_file(), |at| UNIX_EPOCH + Duration::from_nanos(at.0)).await
    }

    async fn read<T>(
        &self,
        client: &Client,
        paths: &[ClusterPath],
        of_time: fn(&Typed, &Client) -> Result<T, String>,
        of_instant: fn(Time) -> T,
    ) -> Result<T> {
        let time = match &self.time {
            Ok(time) => time,
            Err(why) => return self.snapshot(client, paths, why).await.map(of_instant),
        };
        if time.yields_to_snapshot()
            && let Some(instant) = instant_of(client, &self.text, paths).await?
        {
            return Ok(of_instant(instant));
        }
        // Any reply from a shard updates the client's view of the cluster's time, so that very recent changes
        // are before "now".
        client.resolve("/").await.about("/")?;
        of_time(time, client).map_err(Error::invalid)
    }

    /// Returns the instant of the snapshot that the text names. `why` is the reason why the text is not a
    /// time.
    async fn snapshot(&self, client: &Client, paths: &[ClusterPath], why: &str) -> Result<Time> {
        let name = self.text.strip_prefix(SNAPSHOT).unwrap_or(&self.text);
        instant_of(client, name, paths).await?.ok_or_else(|| {
            let none = format!("there is no snapshot {}", quoted(name));
            let reason = if name == self.text { format!("{why}, and {none}") } else { none };
            Error::invalid(reason).with_hint(Hint::ListSnapshots)
        })
    }
}

/// Returns the instant of the snapshot that has this name and covers all `paths`, if there is one.
async fn instant_of(client: &Client, name: &str, paths: &[ClusterPath]) -> Result<Option<Time>> {
    let paths: Vec<&[u8]> = paths.iter().map(ClusterPath::as_bytes).collect();
    match client.snapshot_for_all(name, &paths).await {
        Ok(snapshot) => Ok(Some(snapshot.instant)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(Error::of(format_args!("snapshot {}", quoted(name)), error)),
    }
}

/// A name that did not exist at a given time and was created later.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct CreatedLater {
    pub path: ClusterPath,
    pub at: Time,
    /// Whether the entry was moved here from another name.
    pub was_moved: bool,
}

/// Explains why `path` was missing at the time of `view`. Returns its first missing component, and when and
/// how that appeared afterwards. Returns `None` if the path existed, or has not been created since.
pub async fn created_later(view: &View, path: &ClusterPath) -> Result<Option<CreatedLater>, ClientError> {
    if !view.resolve(path).await.is_err_and(|error| error.is_not_found()) {
        return Ok(None);
    }
    let mut missing = path.clone();
    let above = loop {
        match view.directory(missing.parent()).await {
            Err(error) if error.is_not_found() && !missing.is_root() => missing = missing.parent(),
            above => break above?.inode(),
        }
    };
    let name = missing.name().unwrap_or_default();
    let then = view.time();
    // Check former (dead) versions first, because they are older than the current one. Longer names with this
    // prefix sort after the name itself.
    for (dead, since) in [(true, then), (false, Time::ZERO)] {
        let options = ListOptions { dead, since, prefix: name.to_vec().into(), ..ListOptions::default() };
        if let Some(first) =
            view.client().list_inode(above, options).next().await?.filter(|entry| entry.name == name)
        {
            let at = first.created_at;
            let mut versions = view.versions(&missing).await?;
            let mut was_moved = false;
            while let Some(version) = versions.next().await?.filter(|version| version.created_at >= at) {
                was_moved = matches!(version.came, Came::From(_));
            }
            return Ok((at > then).then_some(CreatedLater { path: missing, at, was_moved }));
        }
    }
    Ok(None)
}
