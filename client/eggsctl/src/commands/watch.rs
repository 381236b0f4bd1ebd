//! `watch`: prints the changes to a tree in batches, or passes them to a command.

mod spool;

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use eggs_proto::Time;
use eggs_trees::{Batch, ClusterPath, Event, Moment, WatchOptions, times};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::Out;
use crate::{interrupt, locked_command};
use spool::BatchSpool;

/// Print the changes below a path as they happen, or run a command for each batch of them
///
/// A batch has the net changes between two instants, as `eggsctl diff` finds them. Each line has `added`,
/// `removed`, `modified`, `attributes` or `moved`, a tab, and the path; a `moved` line continues with a tab
/// and the old path. A directory ends with `/`. Backslashes, control characters and bytes that are not UTF-8
/// are written as \xHH. The last line is `at`, a tab, and the instant for --at.
///
/// COMMAND gets a whole batch on its standard input, the batch's instant in EGGS_AT, and the previous batch's
/// instant in EGGS_SINCE. If COMMAND fails, the watch exits with its exit code, and with --cursor the next
/// watch begins with the same batch. After Ctrl-C or TERM the watch waits for COMMAND; a second signal kills
/// COMMAND.
///
/// While the cluster is unreachable, the watch waits. If PATH is moved or removed, all of it counts as
/// removed. If history since the cursor was purged or collected, the watch fails. Example: eggsctl watch
/// /data --cursor data.cursor -- ./index.sh
#[derive(Debug, Args)]
pub struct WatchArgs {
    /// Begin at this time or snapshot, unless the cursor file has an instant [default: now]
    #[arg(long, visible_alias = "since", value_name = "TIME", value_parser = crate::moment::typed)]
    from: Option<Moment>,
    /// The polling interval. It grows to nine times the duration of a comparison, up to a minute
    /// [default: 2s]
    #[arg(long, value_name = "TIME", value_parser = times::typed_duration)]
    every: Option<Duration>,
    /// A local file that stores the instant of the last batch, so that a later watch resumes there
    #[arg(long, value_name = "FILE")]
    cursor: Option<PathBuf>,
    /// Write each line as one JSON object
    #[arg(long)]
    json: bool,
    /// A directory or a file
    #[arg(value_name = "PATH", value_parser = crate::args::path())]
    path: ClusterPath,
    /// A program and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl WatchArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let stop = CancellationToken::new();
        let watching = Box::pin(self.watch(context, &stop));
        // Shut down gracefully only if there is a command to wait for. Otherwise a signal exits immediately,
        // because the reader of the output may be stalled.
        if self.command.is_empty() { watching.await } else { interrupt::stopping(&stop, watching).await }
    }

    async fn watch(&self, context: &CommandContext, stop: &CancellationToken) -> Outcome {
        let spool = Arc::new(Mutex::new(BatchSpool::new(self.json)));
        let Some(begun) = stop.run_until_cancelled(self.begin(context, spool.clone())).await else {
            return Ok(());
        };
        let mut watch = begun?;
        while let Some(batch) = stop.run_until_cancelled(watch.next_batch()).await {
            let batch = batch?;
            let lines = spool.lock().finish(&batch).map_err(spool::failure)?;
            if self.command.is_empty() {
                print(&context.out, lines)?;
            } else {
                self.run_command(context, &batch, lines).await?;
            }
            watch.commit().await?;
        }
        Ok(())
    }

    async fn begin(
        &self,
        context: &CommandContext,
        spool: Arc<Mutex<BatchSpool>>,
    ) -> Outcome<eggs_trees::Watch> {
        let client = context.client().await?;
        // Ignore `--from` when resuming from the cursor file, because the snapshot that `--from` names may
        // have been removed.
        let continues =
            self.cursor.as_ref().is_some_and(|file| file.metadata().is_ok_and(|file| file.len() > 0));
        let from = match self.from.as_ref().filter(|_| !continues) {
            Some(from) => from.past(client, std::slice::from_ref(&self.path)).await?,
            None => Time::ZERO,
        };
        let trees = context.printing(client, move |_, event| {
            match event {
                Event::Differs(difference) => spool.lock().add(difference),
                Event::Retrying(_) => spool.lock().clear(),
                _ => {}
            }
            Ok(())
        });
        let options = WatchOptions::new().from(from).every(self.every).cursor_file(self.cursor.clone());
        Ok(trees.watch(&self.path, &options).await?)
    }

    /// Runs the user's command on one batch. The command stays in our process group, so Ctrl-C on the
    /// terminal interrupts it too.
    async fn run_command(&self, context: &CommandContext, batch: &Batch, lines: File) -> Outcome {
        let program = &self.command[0];
        let mut command = Command::new(program);
        command.args(&self.command[1..]).stdin(lines);
        command.env("EGGS_AT", batch.to.0.to_string()).env("EGGS_SINCE", batch.from.0.to_string());
        command.envs(context.global.named().map(|addresses| ("EGGS_SHUCKLE", addresses.join(","))));
        // Kill the command if this process dies, because the next watch repeats the batch and must not run
        // concurrently with this command.
        locked_command::die_with_parent(&mut command);
        let started = tokio::process::Command::from(command).kill_on_drop(true).spawn();
        let mut child = started.map_err(|error| locked_command::not_started(context, program, &error))?;
        let status = child.wait().await.map_err(|error| CommandFailure::io(program.display(), &error))?;
        if status.success() {
            return Ok(());
        }
        let code = status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8;
        let since = batch.from.0;
        context
            .out
            .remark(format_args!("{}: exit code {code}; the cursor stays at {since}", program.display()));
        Err(CommandFailure::Ended(code))
    }
}

fn print(out: &Out, lines: File) -> Outcome {
    let mut lines = BufReader::new(lines);
    loop {
        let bytes = lines.fill_buf().map_err(spool::failure)?;
        if bytes.is_empty() {
            return out.flush();
        }
        out.bytes(bytes)?;
        let length = bytes.len();
        lines.consume(length);
    }
}
