//! `host may-stop` and `host may-remove`: checks that scripts run before they stop or remove a host.

use clap::Args;
use eggs_report::stopping::{Obstacle, is_known};
use eggs_report::{BeforeRemoval, heard_map, obstacle_to_stop};
use serde::Serialize;

use crate::args::JsonFlag;
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::tables;

/// Exit with 0 if a host may be stopped now, for example for a restart
///
/// A host may stop if the other hosts can take over its work, or if waiting would not help, as in a cluster
/// with one replica. Otherwise the command prints the reason and exits with 1. The check reserves nothing, so
/// stop one host at a time. Example: eggsctl host may-stop eggs2 --wait
#[derive(Debug, Args)]
pub struct MayStop {
    /// The host, by name: `eggsctl host ls` lists them
    #[arg(value_name = "HOST")]
    host: String,
    /// Wait until the host may stop, indefinitely unless --timeout is given
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    json: JsonFlag,
}

/// Exit with 0 if hosts are drained, so that they may be removed permanently
///
/// Otherwise the command prints what is left and which command to run next, and exits with 1. An unknown host
/// name counts as drained. Example: eggsctl host may-remove eggs4 eggs5
#[derive(Debug, Args)]
pub struct MayRemove {
    /// The hosts, by name
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, Serialize)]
struct JsonHostCheck<'a> {
    host: &'a str,
    may: bool,
    /// The reason why the host must not be stopped or removed. Null if `may` is true.
    why_not: Option<String>,
    next_step: Option<String>,
}

impl MayStop {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        let host = &self.host;
        if !is_known(&heard_map(client).await?, host) {
            return Err(CommandFailure::Usage(format!("{host}: no such host; `eggsctl host ls` lists them")));
        }
        let obstacle = if self.wait {
            match tables::wait(context, client).until_may_stop(host).await {
                Err(eggs_report::Error::TimedOut { .. }) => obstacle_to_stop(client, host).await?,
                waited => waited.map(|()| None)?,
            }
        } else {
            obstacle_to_stop(client, host).await?
        };
        if obstacle.is_some() {
            context.out.fail();
        } else if let Some(cost) = eggs_report::stopping::cost_of_stopping(&client.cluster_map().await?, host)
        {
            crate::stderr::warn(&cost);
        }
        if self.json.json {
            return context.out.json(&JsonHostCheck {
                host,
                may: obstacle.is_none(),
                why_not: obstacle.as_ref().map(Obstacle::to_string),
                next_step: obstacle.as_ref().map(|obstacle| obstacle.next_step().to_owned()),
            });
        }
        context.out.sentence(match obstacle {
            None => format!("{host} may stop"),
            Some(obstacle) => format!("{host} must not stop: {obstacle}. Next: {}", obstacle.next_step()),
        })
    }
}

impl MayRemove {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let map = heard_map(context.client().await?).await?;
        let mut verdicts = Vec::new();
        for host in &self.hosts {
            let left = BeforeRemoval::of(&map, host);
            if left.is_some() {
                context.out.fail();
            }
            if !self.json.json {
                context.out.sentence(match &left {
                    Some(left) => {
                        format!("{host} must not be removed: {}. Next: {}", left.what, left.command)
                    }
                    None if is_known(&map, host) => format!("{host} is drained, and may be removed"),
                    None => format!("{host} is not a member of this cluster"),
                })?;
            }
            let (why_not, next_step) = left.map(|left| (left.what, left.command)).unzip();
            verdicts.push(JsonHostCheck { host, may: why_not.is_none(), why_not, next_step });
        }
        if self.json.json { context.out.json(&verdicts) } else { Ok(()) }
    }
}
