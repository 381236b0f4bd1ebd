//! `host`: manages the machines of the cluster.

mod drain;
mod join;
mod may;

use clap::{Args, Subcommand};
use eggs_report::heard_map;

pub use self::drain::Drain;
use self::join::{HostInit, HostInvite, HostJoin, HostReplace};
use self::may::{MayRemove, MayStop};
use crate::args::JsonFlag;
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::tables::host_table;

/// Set up, add, replace, drain and list the hosts of a cluster
#[derive(Debug, Args)]
#[command(visible_alias = "hosts", args_conflicts_with_subcommands = true)]
pub struct HostCommandArgs {
    #[command(subcommand)]
    command: Option<HostCommand>,
    #[command(flatten)]
    list: JsonFlag,
}

#[derive(Debug, Subcommand)]
enum HostCommand {
    /// List hosts with their services, replicas, leaders and clocks
    ///
    /// Example: eggsctl host ls
    #[command(visible_alias = "list")]
    Ls(JsonFlag),
    /// Create a closed cluster, with this machine as its first host
    ///
    /// Writes the settings to /etc/eggsfs, starts the services with systemd, logs you in, and prints a
    /// command for each other host. It needs root, and can be repeated. Example: eggsctl host init --disk
    /// /disks/0 /disks/1 /disks/2
    Init(HostInit),
    /// Print an invitation line that lets one new host join the cluster within an hour
    ///
    /// The new host exchanges the line for the cluster's secret. The line works only once. Send it as you
    /// would a password. Example: eggsctl host invite
    Invite(HostInvite),
    /// Add this machine to the cluster that has invited it
    ///
    /// Fetches the cluster's secret, writes the settings, starts the services, and waits until they are
    /// ready. It needs root, and can be repeated. Example: eggsctl host join LINE --disk /disks/0 /disks/1
    /// /disks/2
    Join(HostJoin),
    /// Replace a permanently lost host with this machine
    ///
    /// Joins under the lost host's name, removes its lost disks, and waits until their blocks are rebuilt and
    /// the cluster is healthy. Disks that were moved to this machine keep their blocks. Example: eggsctl host
    /// replace eggs2 LINE --disk /disks/0 /disks/1 /disks/2
    Replace(HostReplace),
    Drain(Drain),
    MayStop(MayStop),
    MayRemove(MayRemove),
}

impl HostCommandArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let json = match self.command {
            Some(HostCommand::Ls(list)) => list.json,
            Some(HostCommand::Init(init)) => return init.run(context).await,
            Some(HostCommand::Replace(replace)) => return replace.run(context).await,
            Some(HostCommand::Invite(invite)) => return invite.run(context).await,
            Some(HostCommand::Join(join)) => return join.run(context).await,
            Some(HostCommand::Drain(drain)) => return drain.run(context).await,
            Some(HostCommand::MayStop(may)) => return may.run(context).await,
            Some(HostCommand::MayRemove(may)) => return may.run(context).await,
            None => self.list.json,
        };
        let client = context.client().await?;
        let map = heard_map(client).await?;
        if json {
            context.out.json(&eggs_report::Host::all(&map))
        } else if map.stores.is_empty() {
            context.out.line("no host has registered yet")
        } else {
            context.out.line(host_table(&map))
        }
    }
}
