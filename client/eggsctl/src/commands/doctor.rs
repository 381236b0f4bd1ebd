//! `doctor`: checks a cluster, and says what to do about what it finds.

mod below;
mod draining;
mod findings;
mod probe;
mod steps;
mod upgrade;
mod write;

use std::time::Duration;

use clap::Args;
use eggs_client::Client;
use eggs_proto::InodeId;
use eggs_proto::pb::Policies;
use eggs_proto::policy::defaults;
use serde::Serialize;

use super::close::is_closed;
use super::mounts::{CLOSERS_ADVICE, CLOSERS_UNKNOWN};
use crate::cli::JsonFlag;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::members::heard_map;
use crate::paths::escape;
use crate::{times, unfinished};
use findings::{Finding, find, note, problem};

/// Unfinished files that are shorter are not worth a note.
const UNFINISHED_BYTES_MIN: u64 = 1 << 30;
/// What the registry says if most of its replicas are away.
const NO_QUORUM: &str = "no quorum";
/// What to do then.
const QUORUM_ADVICE: &str = "start the hosts that are missing: the cluster works while more than half of its replicas do. If most \
                             hosts are lost for good, `eggsctl recover` lets the last one continue (docs/operating.md, \"Lose a host\")";
/// A shard answers in a moment, also after an election.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Check the cluster, and say how to solve each problem
///
/// Checks hosts, clocks, versions, disks, space, failure domains and settings, and whether this machine can reach every service.
/// Problems come first, each with what to do about it. Notes name things that work, but perhaps not as you want. The exit code is 1 if
/// there are problems.
#[derive(Debug, Args)]
pub struct Doctor {
    /// Also store a file of each layout that the policies name, and read all its blocks back. The files get no names, and are given up
    /// at once
    #[arg(long)]
    write: bool,
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, Serialize)]
struct JsonReport {
    /// Whether only those with a login may use the cluster.
    closed: bool,
    problems: Vec<Finding>,
    notes: Vec<Finding>,
    /// With --write: the layouts of which a file was stored and read back.
    #[serde(skip_serializing_if = "Option::is_none")]
    written: Option<Vec<String>>,
}

impl Doctor {
    pub async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await.map_err(with_advice)?;
        let map = heard_map(client).await.map_err(with_advice)?;
        // Shards without a leader do not answer, and the findings name them.
        let root = u32::from(InodeId::ROOT.shard().0);
        let is_served = map.groups.iter().any(|place| place.group == root && place.alive);
        let policies = async {
            if !is_served {
                return (Ok(defaults()), Vec::new());
            }
            let root = policies(client).await;
            let below = match &root {
                Ok(root) => below::search(client, root).await,
                Err(_) => Vec::new(),
            };
            (root, below)
        };
        let begun = async {
            if is_served { eggs_trees::Trees::new(client).unfinished_files().await } else { Vec::new() }
        };
        let (probed, (policies, below), begun) = tokio::join!(probe::all(&map), policies, begun);
        let shuckle = context.global.shuckle();
        let root = policies.as_ref().map_or_else(|_| defaults(), Policies::clone);
        let mut found = find(&map, &root, &probed, &shuckle);
        found.extend(below::find(&below, &root, &map.block_services));
        let mut written = self.write.then(Vec::new);
        // If `/` cannot be read, that is a problem already, and no file could be stored.
        if self.write && is_served && policies.is_ok() {
            let places = [vec![below::Place::root(&root)], below].concat();
            let (layouts, problems) = write::try_layouts(client, &places).await;
            written = Some(layouts);
            found.extend(problems);
        }
        found.extend(policies.err().map(|why| {
            let advice = "look for the services above that this machine does not reach, and at the log of \
                          eggs-shard on the host that leads shard 0 (`eggsctl status`)";
            problem("metadata", format!("/ cannot be read: {why}"), advice)
        }));
        let begun = unfinished::named(begun, UNFINISHED_BYTES_MIN, times::now());
        found.extend(begun.map(|what| note("space", what, unfinished::ADVICE)));
        found.extend(mounts(client).await);
        let (problems, notes): (Vec<_>, Vec<_>) = found.into_iter().partition(|finding| !finding.is_note);
        let mut out = context.out();
        let (closed, well) = (is_closed(&map), problems.is_empty());
        if self.json.json {
            out.json(&JsonReport { closed, problems, notes, written })?;
        } else {
            let counted = (problems.len(), notes.len());
            for finding in problems.iter().chain(&notes) {
                let mark = if finding.is_note { "note" } else { "PROBLEM" };
                out.line(format_args!("{mark:<8} {}: {}", finding.about, finding.what))?;
                for line in finding.advice.lines() {
                    out.line(format_args!("         {line}"))?;
                }
            }
            if let Some(layouts) = written {
                let layouts = if layouts.is_empty() { "nothing".to_owned() } else { layouts.join(", ") };
                out.line(format_args!("stored and read back: {layouts}"))?;
            }
            let answered = probed.versions.len();
            let access = if closed { "closed" } else { "open to everybody" };
            out.line(format_args!(
                "cluster: {access}; services that answered: {answered}; problems: {}; notes: {}",
                counted.0, counted.1
            ))?;
        }
        out.finish()?;
        if well { Ok(()) } else { Err(Failure::Reported) }
    }
}

/// Says what to do if the cluster cannot answer because most of its hosts are away.
fn with_advice(failure: Failure) -> Failure {
    match failure {
        Failure::Unreachable(why) if why.contains(NO_QUORUM) => {
            Failure::Unreachable(format!("{why}; {QUORUM_ADVICE}"))
        }
        failure => failure,
    }
}

/// Notes on mounts. A registry that does not list them is named by other findings.
async fn mounts(client: &Client) -> Vec<Finding> {
    let Ok(Ok((known, warnings))) = tokio::time::timeout(ANSWER_MAX, client.mounts_with_warnings()).await
    else {
        return Vec::new();
    };
    let blind =
        known.mounts.iter().zip(warnings).filter(|(mount, warnings)| mount.alive && warnings.closers_unknown);
    let places = blind.map(|(mount, _)| format!("{}:{}", mount.report.host, mount.report.mountpoint));
    places
        .map(|place| {
            note("mounts", format!("{} {CLOSERS_UNKNOWN}", escape(place.as_bytes())), CLOSERS_ADVICE)
        })
        .collect()
}

/// The policies of `/`, or why they cannot be read: the registry may hear a shard that this machine does not reach.
async fn policies(client: &Client) -> Result<Policies, String> {
    match tokio::time::timeout(ANSWER_MAX, client.policies("/")).await {
        Ok(Ok(policies)) => Ok(policies.effective),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no answer within {} s", ANSWER_MAX.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_quorum_the_way_back_is_said() {
        let line = |why: &str| {
            let failure = with_advice(Failure::Unreachable(why.to_owned()));
            assert_eq!(failure.exit_code(), 3);
            failure.line("doctor").unwrap()
        };
        let missing = "the registry: no quorum: 1 of 3 replicas answer; missing hosts host-3, host-2";
        let said = line(missing);
        assert!(said.contains(missing) && said.contains("`eggsctl recover`"), "{said}");
        assert!(!line("127.0.0.1:5000: connection refused").contains("recover"));
    }
}
