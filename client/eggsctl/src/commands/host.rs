//! `host`: the machines of the cluster.

mod join;

use clap::{Args, Subcommand};
use eggs_report::heard_map;

use self::join::{HostInvite, HostJoin};
use crate::cli::JsonFlag;
use crate::cluster::host_table;
use crate::context::Context;
use crate::failure::Outcome;

/// Show the hosts of the cluster, and let new ones in
#[derive(Debug, Args)]
#[command(visible_alias = "hosts", args_conflicts_with_subcommands = true)]
pub struct Host {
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
    Ls(JsonFlag),
    /// Print a line that lets one new host into the cluster, within an hour
    ///
    /// The host exchanges the line for the cluster's secret, which works once. Send it as you would a password. Example: eggsctl host
    /// invite
    Invite(HostInvite),
    /// Get the secret of a cluster for this host, which then can be part of it
    ///
    /// Makes sure that the host that answers belongs to the cluster that has invited. Example: eggsctl host join LINE --secret-file
    /// /var/lib/eggsfs/secret
    Join(HostJoin),
}

impl Host {
    pub async fn run(self, context: &Context) -> Outcome {
        let json = match self.command {
            Some(HostCommand::Ls(list)) => list.json,
            Some(HostCommand::Invite(invite)) => return invite.run(context).await,
            Some(HostCommand::Join(join)) => return join.run(context).await,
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
