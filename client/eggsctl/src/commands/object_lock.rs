//! `object-lock`: protects a version of a file from removal by any login until a date.

use std::time::Duration;

use clap::{Args, ValueEnum};
use eggs_client::{ClientError, LockChange};
use eggs_proto::Time;
use eggs_trees::{ClusterPath, times};
use jiff::tz::TimeZone;
use serde::Serialize;

use crate::args::JsonFlag;
use crate::context::{CommandContext, failure};
use crate::failure::{CommandFailure, Outcome};
use crate::moment;
use crate::output::{JsonPath, json_time};

const SECOND_NS: u64 = 1_000_000_000;
const NO_LIVING_FILE: &str =
    "no such file or directory; for a deleted file, use --version-id with an id from `eggsctl log`";

/// Keep a version of a file until a date, or show its lock
///
/// A locked file can be replaced or deleted, and then stays as an old version. No login can move it, link it,
/// purge it or shorten its lock, not even an admin's. This is S3 object lock in compliance mode. The
/// directory needs the policy object-lock.
#[derive(Debug, Args)]
pub struct ObjectLockArgs {
    /// Lock the version for this time from now, or until this date: 30d, 12h, 2027-06-30
    #[arg(long = "for", value_name = "TIME", value_parser = moment::typed_lock)]
    lasts: Option<Duration>,
    /// Confirm a lock of more than a year
    #[arg(long, requires = "lasts")]
    yes: bool,
    /// Set or clear a legal hold. A legal hold has no end date, and any writer can clear it
    #[arg(long, value_name = "STATE")]
    hold: Option<LegalHoldSetting>,
    /// A replaced or deleted version, by the id that `log` prints
    #[arg(long, value_name = "ID")]
    version_id: Option<String>,
    #[command(flatten)]
    json: JsonFlag,
    /// The file
    #[arg(value_name = "PATH", value_parser = crate::args::path())]
    path: ClusterPath,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LegalHoldSetting {
    On,
    Off,
}

#[derive(Debug, Serialize)]
struct JsonLock {
    #[serde(flatten)]
    path: JsonPath,
    /// End of the lock, or null if the version is not locked until a date.
    locked_until: Option<String>,
    legal_hold: bool,
}

impl ObjectLockArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        if !self.yes {
            moment::check_unconfirmed_lock(self.lasts)?;
        }
        let client = context.client().await?;
        let path = self.path.as_bytes();
        let version = self.version_id.as_deref();
        let failed = |error: ClientError| match version {
            None if error.is_not_found() => CommandFailure::refused(&self.path, NO_LIVING_FILE),
            _ => failure(&self.path, error),
        };
        let mut change = LockChange::default();
        if let Some(lasts) = self.lasts {
            // Round up to whole seconds: S3 shows dates in milliseconds, and its clients must be able to send
            // back the date that they were shown.
            let until = client.sure_date().await?.saturating_add(lasts).0.next_multiple_of(SECOND_NS);
            change = change.until(Time(until));
        }
        if let Some(hold) = self.hold {
            change = change.legal_hold(hold == LegalHoldSetting::On);
        }
        if change != LockChange::default() {
            client.change_object_lock(path, version, change).await.map_err(failed)?;
        }
        let lock = client.object_lock(path, version).await.map_err(failed)?;
        if self.json.json {
            let locked_until = lock.until.and_then(json_time);
            return context.out.json(&JsonLock {
                path: JsonPath::of(path),
                locked_until,
                legal_hold: lock.has_legal_hold,
            });
        }
        let words =
            match (lock.until.map(|until| times::local(until, &TimeZone::system())), lock.has_legal_hold) {
                (Some(until), true) => format!("locked until {until}, and by a legal hold"),
                (Some(until), false) => format!("locked until {until}"),
                (None, true) => "locked by a legal hold".to_owned(),
                (None, false) => "not locked".to_owned(),
            };
        context.out.sentence(format_args!("{}: {words}", self.path))
    }
}
