//! `close`: makes an open cluster require authentication.

use std::collections::BTreeSet;

use clap::Args;
use eggs_proto::{address, flags, pb};
use eggs_report::view::is_closed;
use eggs_shuckle_core::hosts;

use crate::args::SecretArgs;
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::count;
use crate::prompt;

/// Advice that is printed at the end, because only the administrator knows whether others could have
/// eavesdropped. Replacing the secret takes more than this command: see docs/internals/adr/0035.
const SECRET_WAS_SENT: &str = "earlier versions sent the cluster's secret unencrypted: if others may have read it, replace it \
                               (docs/operate/access.md, \"A new secret\")";

/// Close an open cluster: require authentication, permanently
///
/// From then on, the cluster only accepts people and programs with a login, hosts with its secret, and the
/// local user who runs it. Create the logins first: eggsctl user add NAME --role writer
///
/// The command is rejected until all hosts are upgraded. A closed cluster cannot be opened again.
#[derive(Debug, Args)]
pub struct CloseArgs {
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    secret: SecretArgs,
}

impl CloseArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let map = client.cluster_map().await?;
        if is_closed(&map) {
            return context.out.line("the cluster is already closed");
        }
        if !self.yes {
            let users = client.users().await?.len() as u64;
            let question = format!(
                "eggsctl: {}: {} (`eggsctl user ls`). Anyone without a login is refused from now on, and this cannot be undone. Close the cluster?",
                context.out.command,
                count(users, "user has a login", "users have a login")
            );
            if !prompt::yes(&question).await? {
                return Err(CommandFailure::refused("", "not confirmed: the cluster stays open"));
            }
        }
        client.close_cluster().await?;
        context.out.line("the cluster is closed")?;
        // Fetch the cluster map again, because a host that went down a moment ago may only show as down in
        // the new map.
        let map = client.cluster_map().await.unwrap_or(map);
        let unreachable = unreachable(&map);
        if !unreachable.is_empty() {
            let names = unreachable.into_iter().collect::<Vec<_>>().join(", ");
            context.out.sentence(format_args!(
                "currently unreachable, and open to everybody until they reconnect to the registry: {names}"
            ))?;
        }
        if is_of_earlier_version(&map) {
            context.out.sentence(SECRET_WAS_SENT)?;
        }
        Ok(())
    }
}

/// Returns whether the cluster was created by 0.1.0, which did not encrypt. Later versions store a nonzero
/// grace period.
fn is_of_earlier_version(map: &pb::ClusterMapReply) -> bool {
    map.grace_ns == 0
}

/// Returns the hosts with services from which the registry currently receives no heartbeats.
fn unreachable(map: &pb::ClusterMapReply) -> BTreeSet<String> {
    let hosts = hosts(map).into_iter().filter(|host| host.stores_alive < host.stores);
    let mut unreachable: BTreeSet<String> = hosts.map(|host| host.name).collect();
    for disk in map.block_services.iter().filter(|disk| disk.flags & flags::STALE != 0) {
        let host = address::host(&disk.address);
        let store = map.stores.iter().find(|store| address::host(&store.address) == host);
        unreachable.insert(store.map_or(host, |store| store.host.as_str()).to_owned());
    }
    unreachable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachable_hosts_are_named_once() {
        let store = |host: &str, alive| pb::StoreInfo {
            host: host.to_owned(),
            address: format!("{host}.lan:5001"),
            replicas: 1,
            alive,
            ..Default::default()
        };
        let disk = |host: &str, flags| pb::BlockServiceInfo {
            address: format!("{host}.lan:5003"),
            flags,
            ..Default::default()
        };
        let map = pb::ClusterMapReply {
            stores: vec![store("a", true), store("b", false), store("c", true)],
            block_services: vec![
                disk("a", 0),
                disk("b", flags::STALE),
                disk("c", flags::STALE),
                disk("d", flags::STALE),
            ],
            ..Default::default()
        };
        assert!(unreachable(&map).iter().eq(["b", "c", "d.lan"]));
        assert!(unreachable(&pb::ClusterMapReply::default()).is_empty());
    }
}
