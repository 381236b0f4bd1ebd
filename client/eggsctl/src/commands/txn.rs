//! `txn`: lists the coordinator's transactions.

use clap::{Args, Subcommand};
use eggs_proto::{Time, TransactionId};
use eggs_trees::times;
use serde::Serialize;

use crate::args::JsonFlag;
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{json_time, table};

/// Show the transactions of the coordinator: mkdir, rmdir, and moves between directories
#[derive(Debug, Args)]
pub struct TxnArgs {
    #[command(subcommand)]
    command: TxnCommand,
}

#[derive(Debug, Subcommand)]
enum TxnCommand {
    /// List the transactions in flight: mkdir, rmdir and mv that the coordinator has accepted
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        json: JsonFlag,
        /// Include finished transactions that the coordinator still remembers
        #[arg(short, long)]
        all: bool,
    },
}

#[derive(Debug, Serialize)]
struct JsonTransaction {
    transaction: String,
    kind: String,
    started_at_ns: u64,
    started_at: Option<String>,
    step: String,
    finished: bool,
}

impl TxnArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let TxnCommand::List { json: JsonFlag { json }, all } = self.command;
        let client = context.client().await?;
        let mut transactions = client.transactions().await?;
        transactions.retain(|found| all || !found.finished);
        let id = |id: u64| TransactionId(id).to_string();
        if json {
            let rows = transactions.into_iter().map(|found| JsonTransaction {
                transaction: id(found.transaction),
                kind: found.kind,
                started_at_ns: found.started_at,
                started_at: json_time(Time(found.started_at)),
                step: found.step,
                finished: found.finished,
            });
            context.out.json(&rows.collect::<Vec<_>>())
        } else if transactions.is_empty() {
            context.out.line("no transactions in flight")
        } else {
            let now = client.now();

            let rows = transactions.into_iter().map(|found| {
                let step = if found.finished { "finished".to_owned() } else { found.step };
                [id(found.transaction), found.kind, times::age(Time(found.started_at), now), step]
            });
            context.out.line(table(["TRANSACTION", "KIND", "STARTED", "STEP"], &[], rows))
        }
    }
}
