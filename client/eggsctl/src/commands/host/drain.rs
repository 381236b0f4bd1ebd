//! `drain`: moves everything off a host, or puts it back into use.

use clap::Args;
use eggs_proto::BlockServiceId;
use eggs_report::{LeftOnHost, drain_disks, drain_host, drain_risks, root_policies};
use eggs_trees::About;
use serde::Serialize;

use crate::args::{JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::count;
use crate::prompt::accept_risks;
use crate::tables;

/// Move every replica and leader off a host
///
/// The host's disks stop accepting new blocks, but keep their existing blocks unless --disks is given. The
/// command waits until no replica and no leader is left, which requires other hosts with spare capacity. If
/// you interrupt the command, the cluster continues draining. `eggsctl drain` and `eggsctl host drain` are
/// the same command. Example: eggsctl host drain host-a; later: eggsctl host drain host-a --undo
#[derive(Debug, Args)]
pub struct Drain {
    /// The host, by name: `eggsctl host ls` lists them
    #[arg(value_name = "HOST")]
    host: String,
    /// Move the blocks on the host's disks to other hosts too, so that the host can be removed; with --undo,
    /// also put the disks back into use
    #[arg(long)]
    disks: bool,
    /// Put the host back into use
    #[arg(long)]
    undo: bool,
    /// Do not ask for confirmation if files would survive fewer failures
    #[arg(short, long)]
    yes: bool,
    /// Do not wait until the host is drained
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    json: JsonFlag,
    #[command(flatten)]
    secret: SecretArgs,
}

#[derive(Debug, Serialize)]
struct JsonDrain<'a> {
    host: &'a str,
    draining: bool,
    /// Whether the host has no replicas and no leaders left.
    empty: bool,
    replicas: u32,
    leaders: u32,
    /// The disks whose flag NO_WRITE was set or cleared.
    block_services: Vec<String>,
}

impl Drain {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.secret).await?;
        if !self.undo {
            let map = client.cluster_map().await.about(&self.host)?;
            let policies = root_policies(client, &map).await;
            let change = drain_risks(&map, &policies, &self.host, self.disks);
            if let Some(why) = &change.refusal {
                return Err(CommandFailure::refused(&self.host, why));
            }
            accept_risks(&change.risks(), self.yes || self.json.json).await?;
        }
        let disks = drain_host(client, &self.host, self.undo).await.about(&self.host)?;
        let mut emptied = Vec::new();
        if self.disks {
            emptied = drain_disks(client, &self.host, self.undo).await.about(&self.host)?;
        }
        if !self.undo && !self.no_wait {
            tables::wait(context, client).until_drained(&self.host).await?;
            if self.disks {
                tables::wait(context, client).until_empty(&emptied).await?;
            }
        }
        let left = LeftOnHost::of(&client.cluster_map().await.about(&self.host)?, &self.host);
        if self.json.json {
            context.out.json(&JsonDrain {
                host: &self.host,
                draining: !self.undo,
                empty: left.is_empty(),
                replicas: left.replicas,
                leaders: left.leaders,
                block_services: disks.iter().map(|&id| BlockServiceId(id).to_string()).collect(),
            })
        } else {
            context.out.line(self.text(left, disks.len() as u64))
        }
    }

    fn text(&self, left: LeftOnHost, disks: u64) -> String {
        let host = &self.host;
        if self.undo {
            let disks = match disks {
                0 => String::new(),
                disks => format!("; {} new blocks again", count(disks, "disk takes", "disks take")),
            };
            return format!("{host}: back in use; replicas will gradually move back to it{disks}");
        }
        let state = if left.is_empty() {
            "drained: no replica and no leader is left on it".to_owned()
        } else {
            format!("draining: {left}")
        };
        let disks = match disks {
            0 => "no disks are known to be on it".to_owned(),
            _ if self.disks && self.no_wait => "its blocks are being moved to other hosts".to_owned(),
            _ if self.disks => {
                format!("its disks are empty; once it has stopped: eggsctl disk forget --host {host}")
            }
            disks => format!(
                "{} no new blocks; existing blocks stay in place: `eggsctl disk drain` moves them",
                count(disks, "disk takes", "disks take")
            ),
        };
        format!("{host}: {state}\n{host}: {disks}")
    }
}
