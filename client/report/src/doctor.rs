//! Checks a cluster, and gives advice on what it finds.
//!
//! The rules that apply to the cluster map come from the registry. The modules here add the checks that only
//! a client can make.

mod advice;
mod directories;
mod finding;
mod probe;
mod services;
mod site;
pub mod unfinished;
mod upgrade;
mod write;

use std::time::Duration;

pub use advice::{
    CLOSERS_ADVICE, CLOSERS_UNKNOWN, LOGIN_ADVICE, OPEN, QUORUM_ADVICE, advice_without_answer, close_command,
};
use eggs_client::Client;
use eggs_proto::InodeId;
use eggs_proto::pb::{ClusterMapReply, Policies};
use eggs_proto::policy::defaults;
use eggs_shuckle_core::findings;
use eggs_trees::path::escape;
use eggs_trees::{DirectoryPaths, Trees, times};
pub use finding::Finding;
use finding::{note, problem};
use futures_util::future::BoxFuture;
use serde::Serialize;

use crate::view::is_closed;
use crate::{Kind, Result, heard_map};

/// Minimum size of an unfinished file for `doctor` to mention it in a note.
const UNFINISHED_BYTES_MIN: u64 = 1 << 30;
/// Timeout for each query. A shard replies quickly, even after an election.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks hosts, clocks, versions, disks, space, failure domains and settings, and whether this machine
/// reaches every service.
#[derive(Debug)]
pub struct Doctor<'a> {
    client: &'a Client,
    write: bool,
    rejected_logins: Vec<String>,
}

/// The results of a [`Doctor`] run.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Diagnosis {
    /// Whether the cluster requires a login.
    pub closed: bool,
    pub problems: Vec<Finding>,
    pub notes: Vec<Finding>,
    /// The number of services that this machine has reached.
    pub answered: usize,
    /// The layouts for which a trial file was stored and read back. `None` unless [`Doctor::write`] was
    /// enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub written: Option<Vec<String>>,
}

impl<'a> Doctor<'a> {
    pub fn new(client: &'a Client) -> Doctor<'a> {
        Doctor { client, write: false, rejected_logins: Vec::new() }
    }

    /// Enables the write test, which stores a nameless file in each layout that the policies name, and reads
    /// its blocks back.
    #[must_use]
    pub fn write(self, write: bool) -> Doctor<'a> {
        Doctor { write, ..self }
    }

    /// Adds a problem for each entry, which describes a mount whose login the cluster rejects. The caller
    /// supplies these, because only the mount's host knows about the rejection.
    #[must_use]
    pub fn rejected_logins(self, rejected_logins: Vec<String>) -> Doctor<'a> {
        Doctor { rejected_logins, ..self }
    }

    /// Runs the checks. Fails only if the registry does not reply.
    pub fn run(self) -> BoxFuture<'a, Result<Diagnosis>> {
        Box::pin(self.diagnose())
    }

    async fn diagnose(self) -> Result<Diagnosis> {
        let client = self.client;
        let mut map = heard_map(client).await?;
        eggs_trees::Trees::new(client).renew_space_advice(&mut map).await;
        // Skip the queries if the root's shard has no leader: it would not reply, and other findings already
        // report it.
        let root = u32::from(InodeId::ROOT.shard().0);
        let is_served = map.groups.iter().any(|place| place.group == root && place.alive);
        let policies = async {
            if !is_served {
                return (Ok(defaults()), Vec::new());
            }
            let root = policies(client).await;
            let below = match &root {
                Ok(root) => directories::search(client, root).await,
                Err(_) => Vec::new(),
            };
            (root, below)
        };
        let trees = Trees::new(client);
        let begun = async { if is_served { trees.unfinished_files().await } else { Vec::new() } };
        let (probed, (policies, below), begun) = tokio::join!(probe::all(&map), policies, begun);
        let root = policies.as_ref().map_or_else(|_| defaults(), Policies::clone);
        let mut found = find(&map, &root, &probed, &client.options().shuckle);
        found.extend(directories::find(&below, &root, &map.block_services));
        let mut written = self.write.then(Vec::new);
        // If `/` cannot be read, that is already reported as a problem, and no file could be stored.
        if self.write && is_served && policies.is_ok() {
            let places = [vec![directories::PolicyDirectory::root(&root)], below].concat();
            let (layouts, problems) = write::try_layouts(client, &places).await;
            written = Some(layouts);
            found.extend(problems);
        }
        found.extend(policies.err().map(|why| {
            let advice = "check the unreachable services above, and the log of \
                          the host that leads shard 0 (`eggsctl status`)";
            problem(Kind::RootUnreadable, format!("/ cannot be read: {why}"), advice)
        }));
        let begun = unfinished::named(begun, UNFINISHED_BYTES_MIN, times::now());
        found.extend(begun.map(|what| note(Kind::UnfinishedFiles, what, unfinished::ADVICE)));
        found.extend(mounts(client).await);
        found.extend(
            self.rejected_logins.into_iter().map(|what| problem(Kind::LoginRejected, what, LOGIN_ADVICE)),
        );
        name_hot_directories(client, &map, &mut found).await;
        let (problems, notes): (Vec<_>, Vec<_>) =
            found.into_iter().map(Finding::of).partition(|finding| !finding.is_note);
        Ok(Diagnosis { closed: is_closed(&map), problems, notes, answered: probed.versions.len(), written })
    }
}

/// Returns the findings that a [`Doctor`] derives from the map and the `policies` of `/` alone. This contacts
/// no service, so it can be called often. `shuckle` lists the registry addresses to use in suggested
/// commands.
pub fn findings(map: &ClusterMapReply, policies: &Policies, shuckle: &[String]) -> Vec<Finding> {
    detailed_findings(map, policies, shuckle).into_iter().map(Finding::of).collect()
}

/// Like `findings`, but includes the affected hosts and disks and the suggested commands, for the dashboard.
#[doc(hidden)]
pub fn detailed_findings(
    map: &ClusterMapReply,
    policies: &Policies,
    shuckle: &[String],
) -> Vec<findings::Finding> {
    find(map, policies, &probe::Probed::default(), shuckle)
}

/// Collects the findings from the map, the policies and the probes, most urgent first.
fn find(
    map: &ClusterMapReply,
    policies: &Policies,
    probed: &probe::Probed,
    shuckle: &[String],
) -> Vec<findings::Finding> {
    let mut found = findings::of(map);
    found.extend(services::find(map, probed, shuckle));
    found.extend(directories::find_at_root(policies, &map.block_services));
    found.extend(upgrade::find(map, probed));
    let site = site::DeploymentKind::of(map);
    found.iter_mut().for_each(|finding| site.fit(map, finding));
    // Sort findings about missing replicas after the findings that caused them.
    found.sort_by_key(|finding| (finding.severity, finding.kind == Kind::UnderReplicated));
    found
}

/// Replaces the inodes of busy directories by their paths, if these are found in time.
async fn name_hot_directories(client: &Client, map: &ClusterMapReply, found: &mut [findings::Finding]) {
    for finding in found.iter_mut().filter(|finding| finding.kind == Kind::HotShard) {
        let mut busiest = map.groups.iter().map(|place| InodeId(place.busiest_directory));
        let Some(inode) = busiest.find(|inode| finding.text.contains(&inode.to_string())) else { continue };
        let mut paths = DirectoryPaths::new(client);
        if let Ok(Ok(path)) = tokio::time::timeout(REPLY_TIMEOUT, paths.directory(inode)).await {
            finding.text = finding.text.replace(&inode.to_string(), &escape(&path));
        }
    }
}

/// Returns notes about mounts. Returns none if the registry does not list the mounts, which other findings
/// report.
async fn mounts(client: &Client) -> Vec<findings::Finding> {
    let Ok(Ok((known, warnings))) = tokio::time::timeout(REPLY_TIMEOUT, client.mounts_with_warnings()).await
    else {
        return Vec::new();
    };
    let blind =
        known.mounts.iter().zip(warnings).filter(|(mount, warnings)| mount.alive && warnings.closers_unknown);
    let places = blind.map(|(mount, _)| format!("{}:{}", mount.report.host, mount.report.mountpoint));
    let texts = places.map(|place| format!("{} {CLOSERS_UNKNOWN}", escape(place.as_bytes())));
    texts.map(|what| note(Kind::ClosersUnknown, what, CLOSERS_ADVICE)).collect()
}

/// Returns the policies of `/`, or why they cannot be read. The registry may be in contact with a shard that
/// this machine cannot reach.
async fn policies(client: &Client) -> Result<Policies, String> {
    match tokio::time::timeout(REPLY_TIMEOUT, client.policies("/")).await {
        Ok(Ok(policies)) => Ok(policies.effective),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no response within {} s", REPLY_TIMEOUT.as_secs())),
    }
}
