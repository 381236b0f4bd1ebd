//! A moment as people name it: by a time, or by a snapshot.
//!
//! A text that is a time stays a time, whatever snapshots there are. So a new snapshot never changes what a
//! script means. The exception is a time of the day alone, as in `15:00`: up to 0.4.0 that could only be a
//! name, so a snapshot of that name comes first.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use eggs_client::{Came, Client, ClientError, ListOptions, View};
use eggs_proto::Time;

use crate::path::quoted;
use crate::times::Typed;
use crate::{About, ClusterPath, Error, Hint, Result};

/// Says that the name of a snapshot follows, also if that reads as a time.
const SNAPSHOT: &str = "snapshot:";

/// A [time](crate::times), or the name of a snapshot.
#[derive(Debug, Clone)]
pub struct Moment {
    text: String,
    /// The error says why the text is not a time.
    time: Result<Typed, String>,
}

impl Moment {
    /// Only the cluster knows whether a text is the name of a snapshot.
    pub fn parse(text: &str) -> Result<Moment, String> {
        match Typed::parse(text) {
            // No snapshot has such a name.
            Err(why) if text.is_empty() || text.contains('/') => Err(why),
            time => Ok(Moment { text: text.to_owned(), time }),
        }
    }

    /// What to type for the snapshot with a name.
    pub fn of_snapshot(name: &str) -> String {
        let is_time = Typed::parse(name).is_ok_and(|time| !time.is_clock());
        let is_plain = !is_time && !name.starts_with(SNAPSHOT) && !name.starts_with('-');
        if is_plain { name.to_owned() } else { format!("{SNAPSHOT}{name}") }
    }

    /// As it was typed.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// `None` if the text can only be the name of a snapshot.
    pub fn time(&self) -> Option<&Typed> {
        self.time.as_ref().ok()
    }

    /// An instant that is not in the future. `paths` say which snapshot a name means.
    pub async fn past(&self, client: &Client, paths: &[ClusterPath]) -> Result<Time> {
        self.read(client, paths, Typed::past_in, |instant| instant).await
    }

    /// The same for the end of a period, which may be in the future.
    pub async fn limit(&self, client: &Client, paths: &[ClusterPath]) -> Result<Time> {
        self.read(client, paths, |time, client| time.in_cluster(client, Typed::limit), |instant| instant)
            .await
    }

    /// The same for a time that a file may have, also before 1970.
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
        if time.is_clock()
            && let Some(instant) = instant_of(client, &self.text, paths).await?
        {
            return Ok(of_instant(instant));
        }
        // The answer of a shard brings the cluster's time up to date, so that changes of a moment ago are
        // before it.
        client.resolve("/").await.about("/")?;
        of_time(time, client).map_err(Error::invalid)
    }

    /// The instant of the snapshot that the text names. `why` says why the text is not a time.
    async fn snapshot(&self, client: &Client, paths: &[ClusterPath], why: &str) -> Result<Time> {
        let name = self.text.strip_prefix(SNAPSHOT).unwrap_or(&self.text);
        instant_of(client, name, paths).await?.ok_or_else(|| {
            let none = format!("there is no snapshot {}", quoted(name));
            let reason = if name == self.text { format!("{why}, and {none}") } else { none };
            Error::invalid(reason).with_hint(Hint::ListSnapshots)
        })
    }
}

/// The instant of the snapshot of this name that has all `paths`, if there is one.
async fn instant_of(client: &Client, name: &str, paths: &[ClusterPath]) -> Result<Option<Time>> {
    let paths: Vec<&[u8]> = paths.iter().map(ClusterPath::as_bytes).collect();
    match client.snapshot_for_all(name, &paths).await {
        Ok(snapshot) => Ok(Some(snapshot.instant)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(Error::of(format_args!("snapshot {}", quoted(name)), error)),
    }
}

/// A name that was missing at some time, and came later.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct CreatedLater {
    pub path: ClusterPath,
    pub at: Time,
    /// It had another name before.
    pub was_moved: bool,
}

/// If `path` was missing at the time of `view`: the first name on the way that was missing, and how it came
/// after that. `None` if it was there, or has not been created since.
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
    // A version that has died since is older than the living one. Longer names that begin with this one come
    // after it.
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
