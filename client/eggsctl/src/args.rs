//! Arguments that several commands share.

use std::ffi::OsStr;
use std::time::Duration;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use eggs_client::{Client, View};
use eggs_proto::Time;
use eggs_proto::lease::{LEASE_MAX, LEASE_MIN};
use eggs_trees::{ClusterPath, Moment, times};

use crate::context::CommandContext;
use crate::failure::Outcome;
pub use crate::global::{SecretArgs, shuckle_address};
use crate::in_mount::InMount;
use crate::moment;

/// The flag that makes a command print JSON instead of text.
#[derive(Debug, Clone, Copy, Args)]
pub struct JsonFlag {
    /// Print one JSON document
    #[arg(long)]
    pub json: bool,
}

/// The `--at` argument, which makes a command read an earlier state from history.
#[derive(Debug, Clone, Args)]
pub struct AtArg {
    /// Read the state at this time, or in the snapshot with this name. Examples: 10min (ago), 15:00 (today),
    /// 'yesterday 18:00', monday, 2026-12-01, '2026-12-01 18:00', RFC 3339
    #[arg(long, value_name = "TIME", value_parser = moment::typed)]
    at: Option<Moment>,
}

impl AtArg {
    /// Returns the argument as the user typed it, if it was given.
    pub fn typed(&self) -> Option<&str> {
        self.at.as_ref().map(Moment::text)
    }

    /// Resolves the argument to a time on the cluster's clock. An unset time means now. `paths` are the paths
    /// that the command reads, and distinguish snapshots with the same name.
    pub async fn time(&self, client: &Client, paths: &[ClusterPath]) -> Outcome<Time> {
        let Some(at) = &self.at else { return Ok(Time::ZERO) };
        let time = at.past(client, paths).await?;
        moment::note_missing(&client.at(time), paths).await;
        Ok(time)
    }

    /// Returns a view of the tree at the requested time.
    pub async fn view(&self, context: &CommandContext, paths: &[ClusterPath]) -> Outcome<View> {
        let client = context.client().await?;
        Ok(client.at(self.time(client, paths).await?).with_whole_trees())
    }
}

/// Human-readable sizes. This flag uses `-h`, so commands that have it show their help only with `--help`.
#[derive(Debug, Clone, Copy, Args)]
pub struct HumanFlag {
    /// Print sizes like 1.5 GiB instead of in bytes
    #[arg(short = 'h', long = "human-readable")]
    pub human: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

/// Flags that `cp` and `scp` need for what `put` and `get` always do.
#[derive(Debug, Clone, Copy, Args)]
pub struct ImpliedFlags {
    /// No effect: attributes are always preserved, and a file is replaced without asking
    #[arg(short = 'p', long = "preserve", short_alias = 'f', aliases = ["force", "progress"], action = clap::ArgAction::Count, hide = true)]
    _implied: u8,
}

/// Returns a clap parser for a path in the cluster or in a mount. Any other relative path is a usage error, whose
/// message suggests the fix.
pub fn path() -> impl TypedValueParser<Value = ClusterPath> {
    OsStringValueParser::new().try_map(|typed| typed_path(&typed))
}

/// Like [`ClusterPath::typed`], but also accepts a path in a mount.
pub fn typed_path(typed: &OsStr) -> Result<ClusterPath, String> {
    InMount::of_operand(typed).map_or_else(|| ClusterPath::typed(typed), InMount::take)
}

/// Parses the lifetime of a lock or key, for clap.
pub fn lifetime(text: &str) -> Result<Duration, String> {
    let [least, most] = [LEASE_MIN, LEASE_MAX].map(humantime::format_duration);
    let lifetime = Some(times::typed_duration(text)?).filter(|time| (LEASE_MIN..=LEASE_MAX).contains(time));
    lifetime.ok_or_else(|| format!("must be from {least} to {most}"))
}

/// Parses a count such as `500k`, `1.5M` or `1,000,000`, for clap. Unlike the units of sizes, its units are
/// powers of 1000.
pub fn count(text: &str) -> Result<u64, String> {
    let wrong = || format!("'{text}' is not a valid number; use 1000, 500k or 1.5M");
    let upper = text.to_ascii_uppercase();
    let mut units = [('K', 3), ('M', 6), ('G', 9)].into_iter();
    let with_unit = units.find_map(|(unit, zeros)| Some((upper.strip_suffix(unit)?, zeros)));
    let (number, zeros) = with_unit.unwrap_or((upper.as_str(), 0));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    // Only accept separators between groups of three digits, because `1,5M` means 1.5M in many countries.
    let is_grouped = whole.split([',', '_']).skip(1).all(|group| group.len() == 3);
    if whole.is_empty() || !is_grouped || fraction.len() > zeros {
        return Err(wrong());
    }
    format!("{}{fraction:0<zeros$}", whole.replace([',', '_'], "")).parse().map_err(|_| wrong())
}

pub fn replicas(text: &str) -> Result<u32, String> {
    let replicas = text.parse().ok().filter(|replicas| eggs_proto::limits::REPLICAS.contains(replicas));
    replicas.ok_or_else(|| "a group must have 1, 3 or 5 replicas".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_have_decimal_units() {
        for text in ["1500000", "1.5M", "1500k", "1,500,000", "1_500_000", "0.0015G"] {
            assert_eq!(count(text), Ok(1_500_000), "{text}");
        }
        for text in ["", "M", "-1", "1.5", "1,5M", "1.0001k", "1MB", "99999999999G"] {
            assert!(count(text).is_err(), "{text}");
        }
    }
}
