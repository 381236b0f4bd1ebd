//! Checks a cluster, and says what to do about what it finds.
//!
//! The rules about the cluster map are those of the registry. The modules here add what only a client can find out.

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

/// Unfinished files that are shorter are not worth a note.
const UNFINISHED_BYTES_MIN: u64 = 1 << 30;
/// A shard answers in a moment, also after an election.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Checks hosts, clocks, versions, disks, space, failure domains and settings, and whether this machine reaches every service.
#[derive(Debug)]
pub struct Doctor<'a> {
    client: &'a Client,
    write: bool,
    rejected_logins: Vec<String>,
}

/// What a [`Doctor`] has found.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Diagnosis {
    /// Whether only those with a login may use the cluster.
    pub closed: bool,
    pub problems: Vec<Finding>,
    pub notes: Vec<Finding>,
    /// The number of services that this machine has reached.
    pub answered: usize,
    /// With [`Doctor::write`]: the layouts of which a file was stored and read back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub written: Option<Vec<String>>,
}

impl<'a> Doctor<'a> {
    pub fn new(client: &'a Client) -> Doctor<'a> {
        Doctor { client, write: false, rejected_logins: Vec::new() }
    }

    /// Also stores a nameless file of each layout that the policies name, and reads its blocks back.
    #[must_use]
    pub fn write(self, write: bool) -> Doctor<'a> {
        Doctor { write, ..self }
    }

    /// Adds a problem for each description of a mount whose login the cluster rejects. Only the host of such a mount knows about it.
    #[must_use]
    pub fn rejected_logins(self, rejected_logins: Vec<String>) -> Doctor<'a> {
        Doctor { rejected_logins, ..self }
    }

    /// Fails only if the registry does not answer.
    pub fn run(self) -> BoxFuture<'a, Result<Diagnosis>> {
        Box::pin(self.diagnose())
    }

    async fn diagnose(self) -> Result<Diagnosis> {
        let client = self.client;
        let map = heard_map(client).await?;
        // Shards without a leader do not answer, and the findings name them.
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
        // If `/` cannot be read, that is a problem already, and no file could be stored.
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

/// What a [`Doctor`] finds in the map and the `policies` of `/` alone. It asks no service, so it can be called often. `shuckle` has the
/// addresses that commands name.
pub fn findings(map: &ClusterMapReply, policies: &Policies, shuckle: &[String]) -> Vec<Finding> {
    detailed_findings(map, policies, shuckle).into_iter().map(Finding::of).collect()
}

/// The same with hosts, disks and commands, for the dashboard.
#[doc(hidden)]
pub fn detailed_findings(
    map: &ClusterMapReply,
    policies: &Policies,
    shuckle: &[String],
) -> Vec<findings::Finding> {
    find(map, policies, &probe::Probed::default(), shuckle)
}

/// The most urgent first.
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
    let site = site::Site::of(map);
    found.iter_mut().for_each(|finding| site.fit(map, finding));
    // Missing replicas come after their cause.
    found.sort_by_key(|finding| (finding.severity, finding.kind == Kind::UnderReplicated));
    found
}

/// Replaces the inodes of busy directories by their paths, if these are found in time.
async fn name_hot_directories(client: &Client, map: &ClusterMapReply, found: &mut [findings::Finding]) {
    for finding in found.iter_mut().filter(|finding| finding.kind == Kind::HotShard) {
        let mut busiest = map.groups.iter().map(|place| InodeId(place.busiest_directory));
        let Some(inode) = busiest.find(|inode| finding.text.contains(&inode.to_string())) else { continue };
        let mut paths = DirectoryPaths::new(client);
        if let Ok(Ok(path)) = tokio::time::timeout(ANSWER_MAX, paths.directory(inode)).await {
            finding.text = finding.text.replace(&inode.to_string(), &escape(&path));
        }
    }
}

/// Notes on mounts. A registry that does not list them is named by other findings.
async fn mounts(client: &Client) -> Vec<findings::Finding> {
    let Ok(Ok((known, warnings))) = tokio::time::timeout(ANSWER_MAX, client.mounts_with_warnings()).await
    else {
        return Vec::new();
    };
    let blind =
        known.mounts.iter().zip(warnings).filter(|(mount, warnings)| mount.alive && warnings.closers_unknown);
    let places = blind.map(|(mount, _)| format!("{}:{}", mount.report.host, mount.report.mountpoint));
    let texts = places.map(|place| format!("{} {CLOSERS_UNKNOWN}", escape(place.as_bytes())));
    texts.map(|what| note(Kind::ClosersUnknown, what, CLOSERS_ADVICE)).collect()
}

/// The policies of `/`, or why they cannot be read: the registry may hear a shard that this machine does not reach.
async fn policies(client: &Client) -> Result<Policies, String> {
    match tokio::time::timeout(ANSWER_MAX, client.policies("/")).await {
        Ok(Ok(policies)) => Ok(policies.effective),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no answer within {} s", ANSWER_MAX.as_secs())),
    }
}
