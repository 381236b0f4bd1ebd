//! A moment on the command line: the library's, with a warning about a number without a unit.

use std::time::{Duration, SystemTime};

use eggs_client::{Client, View};
use eggs_proto::Time;
use eggs_trees::moment::created_later;

use crate::failure::{Outcome, note_created_later};
use crate::paths::{ClusterPath, quoted};
use crate::times::warn_of_number;

/// The most time that a command spends on a better message about missing paths.
const EXPLAINING_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub struct Moment(eggs_trees::Moment);

impl Moment {
    /// For clap.
    pub fn parse(text: &str) -> Result<Moment, String> {
        eggs_trees::Moment::parse(text).map(Moment)
    }

    pub fn of_snapshot(name: &str) -> String {
        eggs_trees::Moment::of_snapshot(name)
    }

    pub fn text(&self) -> &str {
        self.0.text()
    }

    pub async fn past(&self, client: &Client, paths: &[ClusterPath]) -> Outcome<Time> {
        Ok(self.warned().past(client, paths).await?)
    }

    pub async fn limit(&self, client: &Client, paths: &[ClusterPath]) -> Outcome<Time> {
        Ok(self.warned().limit(client, paths).await?)
    }

    pub async fn of_file(&self, client: &Client, paths: &[ClusterPath]) -> Outcome<SystemTime> {
        Ok(self.warned().of_file(client, paths).await?)
    }

    fn warned(&self) -> &eggs_trees::Moment {
        self.0.time().inspect(|time| warn_of_number(time));
        &self.0
    }
}

/// Finds the operands that were created after the time of `view`, so that a refusal of them can say so. Some commands accept them.
pub async fn note_missing(view: &View, paths: &[ClusterPath]) {
    let noting = async {
        for path in paths {
            if let Ok(Some((missing, at))) = created_later(view, path).await {
                note_created_later(path, &missing, at);
            }
        }
    };
    let _ = tokio::time::timeout(EXPLAINING_MAX, noting).await;
}

/// The warning about a snapshot whose name reads as a time.
pub fn is_a_time(name: &str) -> String {
    format!(
        "{} is read as a time; for the snapshot of that name, write {}",
        quoted(name),
        quoted(Moment::of_snapshot(name))
    )
}
