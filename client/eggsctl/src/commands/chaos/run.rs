//! `chaos run` and `chaos replay`. Exit code 1 always means that the command failed under chaos, so all other
//! errors use exit code 2.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, value_parser};
use eggs_chaos::{CLIENTS_MAX, Event, Finding, Hunt, REPLAYS, Verdict};
use eggs_daemon::CancellationToken;
use eggs_trees::path::quoted;

use super::knobs::{KnobArgs, without_empty_variable};
use super::{INTERRUPTED, print_line, signals, warn};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{complain, count};

/// Default timeout of a chaos run. The timeout is longer than NFS caches anything, so that a command can wait
/// for caches to expire.
const TIMEOUT: Duration = Duration::from_secs(120);
const ANSWERS_SHOWN: usize = 20;
/// Number of seeds between progress messages.
const PROGRESS_EVERY: u64 = 25;

/// Search for a seed that makes a command fail, and shrink that failure
///
/// Each seed gets a fresh backing and fresh mounts, which the command finds in CHAOS_MOUNT_1, CHAOS_MOUNT_2 …
/// The seed picks each delay between 0 and the value of its knob. A first run on a plain mirror checks that
/// the command passes at all. A run fails if its exit code is not 0, or if it takes longer than --timeout,
/// which defaults to 2m here.
///
/// Exit codes: 0 nothing was found; 1 a failure was found; 2 wrong usage, or the command fails without chaos
/// too.
#[derive(Debug, Args)]
#[command(mut_args(without_empty_variable))]
pub struct ChaosRunArgs {
    /// Number of mounts, each a separate client
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u8).range(1..=CLIENTS_MAX as i64))]
    clients: u8,
    /// Number of seeds to try, starting at --seed
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = parse_seeds)]
    seeds: u64,
    /// Run the command once in every mount, all at the same time. The mount is its working directory, and
    /// CHAOS_CLIENT holds the mount's number
    #[arg(long)]
    each: bool,
    /// Fill each backing directory with a copy of this directory
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
    /// Do not shrink a failing run to a smaller one; keep it as it was found
    #[arg(long)]
    no_shrink: bool,
    /// Where to create the backing directories and save a failing run [default: $TMPDIR, else /tmp]
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
    /// The command and its arguments
    #[arg(value_name = "COMMAND", required = true, last = true)]
    command: Vec<OsString>,
    #[command(flatten)]
    knobs: KnobArgs,
}

impl ChaosRunArgs {
    pub fn run(self, context: &CommandContext) -> Outcome {
        let hunt = Hunt {
            command: self.command,
            knobs: self.knobs.into(),
            seeds: self.seeds,
            clients: self.clients.into(),
            each: self.each,
            from: self.from,
            timeout: context.global.typed_timeout.unwrap_or(TIMEOUT),
            shrinks: !self.no_shrink,
            work_dir: self.work_dir,
        };
        let stop = signals()?;
        let outcome = hunt.run(&|| stop.is_cancelled(), &mut |event| report(context, &hunt, event));
        match outcome.map_err(|error| trouble(&error, &stop))? {
            eggs_chaos::Outcome::Broken { verdict, output } => {
                output.lines().for_each(|line| complain(&format!("  | {line}")));
                Err(CommandFailure::Usage(format!(
                    "the command {verdict} on a plain mirror, without any chaos"
                )))
            }
            eggs_chaos::Outcome::Nothing { stale } => {
                let answers = count(stale, "stale or failed reply", "stale or failed replies");
                print_line(context, format!("nothing found: {} passed, with {answers}", seeds(hunt.seeds)));
                if stale == 0 {
                    warn(
                        "no reply was stale or failed: the command avoids stale reads, or it shares no files between its mounts",
                    );
                }
                Ok(())
            }
            eggs_chaos::Outcome::Found(finding) => {
                print(context, &finding, &hunt.command);
                Err(CommandFailure::Reported)
            }
        }
    }
}

fn parse_seeds(text: &str) -> Result<u64, &'static str> {
    text.parse().ok().filter(|&count| count > 0).ok_or("a whole number of at least 1 is expected")
}

fn seeds(number: u64) -> String {
    count(number, "seed", "seeds")
}

fn report(context: &CommandContext, hunt: &Hunt, event: Event<'_>) {
    match event {
        Event::MirrorPassed => {
            print_line(
                context,
                format!("passes on a plain mirror; trying {}: {}", seeds(hunt.seeds), hunt.knobs),
            );
        }
        Event::Passed { seed } => {
            let passed = seed.wrapping_sub(hunt.knobs.seed) + 1;
            if passed.is_multiple_of(PROGRESS_EVERY) && passed < hunt.seeds {
                print_line(context, format!("{passed} seeds passed"));
            }
        }
        Event::Failed { seed, verdict, causes, output } => {
            print_line(context, format!("seed {seed}: the command {verdict}"));
            output.lines().for_each(|line| print_line(context, format!("  | {line}")));
            if causes > 1 && hunt.shrinks {
                print_line(context, format!("shrinking {causes} stale or failed replies"));
            }
        }
    }
}

fn print(context: &CommandContext, finding: &Finding, command: &[OsString]) {
    let headline = match (finding.answers.is_empty(), finding.is_smallest) {
        _ if finding.replays_failed.is_none() => "its trace is too long to be shrunk or replayed",
        (true, _) => "it fails without any stale reply, so it can also fail on a local disk",
        (false, true) => "it fails because of:",
        (false, false) => "it fails with these replies, some of which may be irrelevant:",
    };
    print_line(context, headline);
    finding.answers.iter().take(ANSWERS_SHOWN).for_each(|answer| print_line(context, format!("  {answer}")));
    if finding.answers.len() > ANSWERS_SHOWN {
        print_line(
            context,
            format!("  and {} more, listed in the trace", finding.answers.len() - ANSWERS_SHOWN),
        );
    }
    let backing = finding.backing.display();
    let trace = &finding.trace;
    let Some(replays_failed) = finding.replays_failed else {
        return print_line(
            context,
            format!("the files are in {backing}, and the trace is {}", trace.display()),
        );
    };
    print_line(context, format!("{replays_failed} of {REPLAYS} replays failed; the files are in {backing}"));
    let words = command.iter().map(|word| quoted(word.as_bytes())).collect::<Vec<_>>().join(" ");
    print_line(context, format!("eggsctl chaos replay {} -- {words}", quoted(trace.as_os_str().as_bytes())));
}

/// Run a command again, following a recorded trace
///
/// Each request waits for its turn in the trace, and gets the answer for its recorded time. If the command
/// makes a different request, a message shows where, and the seed decides from there on.
///
/// Exit codes: 0 the command has passed; 1 it has failed; 2 wrong usage.
#[derive(Debug, Args)]
pub struct ChaosReplayArgs {
    /// A trace from `chaos run` or `chaos mount --trace`
    #[arg(value_name = "TRACE")]
    trace: PathBuf,
    /// Fill the backing directory with a copy of this directory [default: the one that the trace names]
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
    /// The command and its arguments
    #[arg(value_name = "COMMAND", required = true, last = true)]
    command: Vec<OsString>,
}

impl ChaosReplayArgs {
    pub fn run(self, context: &CommandContext) -> Outcome {
        let stop = signals()?;
        let timeout = context.global.typed_timeout;
        let ending = eggs_chaos::replay(
            &self.trace,
            &self.command,
            self.from.as_deref(),
            timeout,
            &|| stop.is_cancelled(),
            &mut complain,
        );
        let ending = ending.map_err(|error| trouble(&error, &stop))?;
        let how = if ending.departure.is_some() {
            "after it had diverged from the trace"
        } else if ending.is_early {
            "but it exited before the end of the trace"
        } else {
            "in the order of the trace"
        };
        print_line(context, format!("the command {}, {how}", ending.verdict));
        if ending.verdict == Verdict::Passed { Ok(()) } else { Err(CommandFailure::Reported) }
    }
}

fn trouble(error: &eggs_chaos::Error, stop: &CancellationToken) -> CommandFailure {
    let failure = CommandFailure::Usage(error.to_string());
    if !stop.is_cancelled() {
        return failure;
    }
    failure.print("chaos");
    CommandFailure::Ended(INTERRUPTED)
}
