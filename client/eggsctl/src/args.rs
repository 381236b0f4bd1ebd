//! Arguments that several commands share.

use std::time::Duration;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use eggs_client::{Client, View};
use eggs_proto::Time;
use eggs_proto::lease::{LEASE_MAX, LEASE_MIN};
use eggs_trees::{ClusterPath, Moment, times};

use crate::context::Context;
use crate::failure::Outcome;
pub use crate::global::{SecretArgs, shuckle_address};
use crate::moment;

/// Prints JSON instead of text.
#[derive(Debug, Clone, Copy, Args)]
pub struct JsonFlag {
    /// Print one JSON document
    #[arg(long)]
    pub json: bool,
}

/// Reads the past.
#[derive(Debug, Clone, Args)]
pub struct AtArg {
    /// Read from history: the state at this time or in the snapshot of this name: 10min (ago), 'yesterday 18:00', monday,
    /// 2026-12-01, '2026-12-01 18:00', RFC 3339
    #[arg(long, value_name = "TIME", value_parser = moment::typed)]
    at: Option<Moment>,
}

impl AtArg {
    /// As it was typed, if it was.
    pub fn typed(&self) -> Option<&str> {
        self.at.as_ref().map(Moment::text)
    }

    /// By the cluster's clock; unset is now. `paths` are what the command reads: they tell snapshots of one name apart.
    pub async fn time(&self, client: &Client, paths: &[ClusterPath]) -> Outcome<Time> {
        let Some(at) = &self.at else { return Ok(Time::ZERO) };
        let time = at.past(client, paths).await?;
        moment::note_missing(&client.at(time), paths).await;
        Ok(time)
    }

    /// The tree as it was then.
    pub async fn view(&self, context: &Context, paths: &[ClusterPath]) -> Outcome<View> {
        let client = context.client().await?;
        Ok(client.at(self.time(client, paths).await?).with_whole_trees())
    }
}

/// Sizes for people. It takes `-h`, so the help of these commands is at `--help` alone.
#[derive(Debug, Clone, Copy, Args)]
pub struct HumanFlag {
    /// Print sizes as in 1.5 GiB instead of bytes
    #[arg(short = 'h', long = "human-readable")]
    pub human: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

/// For clap: a path in the cluster. A relative one is wrong usage, with the fix in the message.
pub fn path() -> impl TypedValueParser<Value = ClusterPath> {
    OsStringValueParser::new().try_map(|typed| ClusterPath::typed(&typed))
}

/// For clap: the lifetime of a lock or key.
pub fn lifetime(text: &str) -> Result<Duration, String> {
    let [least, most] = [LEASE_MIN, LEASE_MAX].map(humantime::format_duration);
    let lifetime = Some(times::typed_duration(text)?).filter(|time| (LEASE_MIN..=LEASE_MAX).contains(time));
    lifetime.ok_or_else(|| format!("must be from {least} to {most}"))
}

pub fn replicas(text: &str) -> Result<u32, String> {
    let replicas = text.parse().ok().filter(|replicas| eggs_proto::limits::REPLICAS.contains(replicas));
    replicas.ok_or_else(|| "a group has 1, 3 or 5 replicas".to_owned())
}
