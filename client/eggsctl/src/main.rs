//! `eggsctl`, the EggsFS command-line tool.
//!
//! Each command parses its arguments, calls a library and prints the result. Suggested reading order:
//! `command_line` (the list of commands), `commands/` (one file per command), and then the shared modules:
//! `global` and `args` (arguments), `context` (the cluster), `failure` (errors and exit codes), `output` and
//! `stderr`, `interrupt` (Ctrl-C), and `locked_command` (running a program under a lock). `mount_helper`
//! handles invocation under the names that mount(8) and umount(8) call.

mod absolute_paths;
mod args;
mod build;
mod cache;
mod command_line;
mod commands;
mod context;
mod copies;
mod destination;
mod differences;
mod exposure;
mod failure;
mod global;
mod in_mount;
mod interrupt;
mod local_cluster;
mod locked_command;
mod logs;
mod modes;
mod moment;
mod mount_helper;
mod object_versions;
mod output;
mod own_part;
mod owners;
mod printer;
mod progress;
mod prompt;
mod restoring;
mod roles;
mod spans;
mod start_notes;
mod stderr;
mod tables;
mod terminal;

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::CommandFactory as _;

use crate::command_line::{Command, EggsctlCli};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, DONE};

#[cfg(test)]
eggs_testkit::isolate_process!();

/// How long the library's background work may take after a command has finished.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long interrupted tasks may take to remove their temporary files.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

#[global_allocator]
static ALLOCATOR: eggs_daemon::Allocator = eggs_daemon::Allocator;

fn main() -> ExitCode {
    // The allocator requests no huge pages, and has also disabled them for the whole process. The commands that
    // eggsctl runs for users must not inherit that setting.
    let _ = rustix::thread::disable_transparent_huge_pages(false);
    let mut arguments = match mount_helper::arguments(std::env::args_os().collect()) {
        Ok(Some(arguments)) => arguments,
        Ok(None) => return ExitCode::SUCCESS,
        Err(failure) => return report(&failure, "mount").into(),
    };
    let EggsctlCli { global, command } = match command_line::parse(&mut arguments) {
        Ok(cli) => cli,
        Err((name, error)) => return report(&CommandFailure::Usage(error.to_string()), name).into(),
    };
    let name = command.name();
    match logs::check() {
        Err(why) if matches!(command, Command::Up(_)) => {
            return report(&CommandFailure::Usage(why), name).into();
        }
        // Only warn, because scripts that set an invalid log filter worked with 0.2.0.
        Err(why) => output::complain(&format!("eggsctl: {name}: warning: ignoring {why}")),
        Ok(()) => {}
    }
    if matches!(command, Command::Mount(_)) {
        eggs_mount::stay_alive();
    }
    if !command.is_service() {
        logs::start(global.verbose);
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report(&CommandFailure::io("cannot start threads", &error), name).into(),
    };
    let mut context = CommandContext::new(name, global, EggsctlCli::command);
    context.waits_for_start = command.waits_for_start();
    context.takes_read_only_mounts = command.takes_read_only_mounts();
    let code = runtime.block_on(run(command, &arguments, &context));
    // A task that reads standard input may never finish, so do not wait for it. All other tasks have
    // finished.
    runtime.shutdown_timeout(if prompt::is_asking() { Duration::ZERO } else { CLEANUP_TIMEOUT });
    ExitCode::from(code)
}

async fn run(command: Command, arguments: &[OsString], context: &CommandContext) -> u8 {
    let is_service = command.is_service();
    let outcome = if is_service {
        command.run(context).await
    } else {
        let interrupted = interrupt::interrupted();
        tokio::select! {
            outcome = async { absolute_paths::resolve(command, arguments, context).await?.run(context).await } => outcome,
            signal = interrupted => {
                output::take_bar();
                context.give_up(CLEANUP_TIMEOUT).await;
                let _ = context.out.flush();
                return 128 + signal;
            }
        }
    };
    let outcome = context.out.finish(outcome, is_service);
    let code = outcome.map_or_else(|failure| report(&failure, context.out.command), |()| DONE);
    output::take_bar();
    if failure::is_cluster_full() {
        tables::explain_history(context).await;
        tables::explain_unfinished(context).await;
    }
    context.explain_refusal();
    context.close(CLOSE_TIMEOUT).await;
    code
}

/// Prints a failure, and returns its exit code.
fn report(failure: &CommandFailure, command: &str) -> u8 {
    failure.print(command);
    failure.exit_code()
}
