//! Reasons why a command fails, and the exit code for each reason.
//!
//! A message is one line: `eggsctl: COMMAND: SUBJECT: REASON`, with the reason in POSIX wording.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use eggs_client::{ClientError, Refusal};
use eggs_proto::Time;
use eggs_trees::moment::CreatedLater;
use eggs_trees::{ClusterPath, ErrorKind, Failed, Hint, posix_words, times};
use parking_lot::Mutex;

use crate::in_mount::InMount;

/// Exit code for success.
pub const DONE: u8 = 0;
/// Exit code when the cluster or the local system rejected the operation, or a check failed.
pub const REFUSED: u8 = 1;
/// Exit code for an invalid command line (clap uses the same code).
pub const USAGE: u8 = 2;
/// Exit code when the cluster is unreachable.
pub const UNREACHABLE: u8 = 3;

/// Set once the cluster has rejected a request for lack of space.
static IS_CLUSTER_FULL: AtomicBool = AtomicBool::new(false);

/// Set once the cluster has rejected a request with "permission denied".
static IS_DENIED: AtomicBool = AtomicBool::new(false);

/// Set once the command has given up because no cluster runs on this machine.
static IS_CLUSTER_ABSENT: AtomicBool = AtomicBool::new(false);
const ABSENT_ADVICE: &str = "No cluster is running on this machine: `eggsctl up --detach` starts one. To use a cluster elsewhere, run `eggsctl login` or add --shuckle HOST:PORT";

pub fn note_absent_cluster() {
    IS_CLUSTER_ABSENT.store(true, Relaxed);
}

pub fn is_cluster_full() -> bool {
    IS_CLUSTER_FULL.load(Relaxed)
}

pub fn was_denied() -> bool {
    IS_DENIED.load(Relaxed)
}

/// Messages to print instead of "no such file or directory" for paths that did not exist yet at the time of
/// `--at`, keyed by path.
static CREATED_LATER: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// Records a better "not found" message for a path that did not exist yet at the time `asked`. `later`
/// describes `path` or one of its ancestors. The library's error may name either, so both are recorded.
pub fn note_created_later(path: &ClusterPath, later: &CreatedLater, asked: Time) {
    let missing = &later.path;
    let how = if later.was_moved { "moved here" } else { "created" };
    let words =
        format!("{missing} did not exist then; it was {how} at {}", times::readable_beside(later.at, asked));
    let words = if path == missing { words } else { format!("{path}: {words}") };
    CREATED_LATER.lock().extend([path, missing].map(|subject| (subject.to_string(), words.clone())));
}

/// Set once a signal has interrupted the command.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Suppresses all further failure messages, because they come from tasks that the signal has cancelled.
pub fn stop_printing() {
    INTERRUPTED.store(true, Relaxed);
}

/// The reason why a command failed.
#[derive(Debug, Clone)]
pub enum CommandFailure {
    /// The operation was rejected. `subject` is the path, address or disk concerned.
    Refused { subject: String, reason: String },
    /// The command line is invalid or contradicts itself.
    Usage(String),
    /// The cluster is unreachable. The message says what was tried, and for how long.
    Unreachable(String),
    /// All errors have already been printed.
    Reported,
    /// A child process has printed the reason, and exited with this code.
    Ended(u8),
    /// The reader of standard output has exited (`| head`), which counts as success.
    OutputClosed,
    /// Writing to standard output failed for a reason other than a closed pipe.
    OutputFailed(String),
}

/// The result type of commands.
pub type Outcome<T = ()> = Result<T, CommandFailure>;

impl CommandFailure {
    pub fn refused(subject: impl fmt::Display, reason: impl fmt::Display) -> CommandFailure {
        CommandFailure::Refused { subject: subject.to_string(), reason: reason.to_string() }
    }

    /// Creates a failure for a local file or directory that could not be read or written.
    pub fn io(subject: impl fmt::Display, error: &io::Error) -> CommandFailure {
        CommandFailure::refused(subject, posix_words(error))
    }

    /// Creates a failure for an error in writing to standard output.
    pub fn output(error: &io::Error) -> CommandFailure {
        if error.kind() == io::ErrorKind::BrokenPipe {
            CommandFailure::OutputClosed
        } else {
            CommandFailure::OutputFailed(format!("standard output: {}", posix_words(error)))
        }
    }

    pub fn exit_code(&self) -> u8 {
        match self {
            CommandFailure::Refused { .. } | CommandFailure::Reported | CommandFailure::OutputFailed(_) => {
                REFUSED
            }
            CommandFailure::Usage(_) => USAGE,
            CommandFailure::Unreachable(_) => UNREACHABLE,
            CommandFailure::Ended(code) => *code,
            CommandFailure::OutputClosed => DONE,
        }
    }

    /// Returns whether this failure would also occur for the command's remaining operands.
    pub fn is_final(&self) -> bool {
        !matches!(self, CommandFailure::Refused { .. } | CommandFailure::Reported)
    }

    /// Returns the reason as one line, without the subject. Empty if there is nothing to print.
    pub fn reason(&self) -> String {
        match self {
            CommandFailure::Refused { reason: words, .. }
            | CommandFailure::Usage(words)
            | CommandFailure::Unreachable(words)
            | CommandFailure::OutputFailed(words) => one_line(words),
            CommandFailure::Reported | CommandFailure::Ended(_) | CommandFailure::OutputClosed => {
                String::new()
            }
        }
    }

    /// Returns the line for standard error, or `None` if there is nothing to print.
    pub fn line(&self, command: &str) -> Option<String> {
        match self {
            CommandFailure::Reported | CommandFailure::Ended(_) | CommandFailure::OutputClosed => None,
            CommandFailure::Refused { subject, .. } if !subject.is_empty() => {
                Some(format!("eggsctl: {command}: {}: {}", one_line(subject), self.reason()))
            }
            _ => Some(format!("eggsctl: {command}: {}", self.reason())),
        }
    }

    /// Prints the failure's line, unless it has none or the command was interrupted.
    pub fn print(&self, command: &str) {
        if let Some(line) = self.line(command).filter(|_| !INTERRUPTED.load(Relaxed)) {
            crate::stderr::complain(&line);
        }
    }
}

impl From<eggs_trees::Error> for CommandFailure {
    fn from(error: eggs_trees::Error) -> CommandFailure {
        if let Some(error) = error.client_error() {
            IS_CLUSTER_FULL.fetch_or(error.is_full(), Relaxed);
            IS_DENIED.fetch_or(error.refusal() == Some(Refusal::PermissionDenied), Relaxed);
        }
        if error.refusal() == Some(Refusal::NotFound)
            && error.kind() == ErrorKind::Refused
            && let Some(words) = CREATED_LATER.lock().get(error.subject())
        {
            return CommandFailure::refused("", words);
        }
        let missing = (error.refusal() == Some(Refusal::NotFound)).then_some(error.subject());
        let in_mount = missing.and_then(|path| InMount::find(path.as_bytes())).map(|found| found.advice());
        let reason = match in_mount.as_deref().or_else(|| error.hint().and_then(advice)) {
            Some(advice) => format!("{}; {advice}", error.reason()),
            None => error.reason().to_owned(),
        };
        match error.kind() {
            ErrorKind::Invalid => CommandFailure::Usage(reason),
            ErrorKind::Unreachable if IS_CLUSTER_ABSENT.load(Relaxed) => {
                CommandFailure::Unreachable(format!("{reason}. {ABSENT_ADVICE}"))
            }
            ErrorKind::Unreachable => CommandFailure::Unreachable(reason),
            ErrorKind::Incomplete => CommandFailure::Reported,
            ErrorKind::Stopped => CommandFailure::OutputClosed,
            _ => CommandFailure::refused(error.subject(), reason),
        }
    }
}

/// Converts an error that does not concern a particular path.
impl From<ClientError> for CommandFailure {
    fn from(error: ClientError) -> CommandFailure {
        eggs_trees::Error::of("", error).into()
    }
}

impl From<eggs_setup::Error> for CommandFailure {
    fn from(error: eggs_setup::Error) -> CommandFailure {
        match error {
            eggs_setup::Error::Cluster(error) => error.into(),
            eggs_setup::Error::Wait(error) => error.into(),
            error => CommandFailure::refused("", error),
        }
    }
}

impl<S> From<Failed<S>> for CommandFailure {
    fn from(failed: Failed<S>) -> CommandFailure {
        eggs_trees::Error::from(failed).into()
    }
}

/// Translates a hint from the library into advice that names commands and flags.
fn advice(hint: &Hint) -> Option<&'static str> {
    Some(match hint {
        Hint::RemoveRecursively => "-r removes directories",
        Hint::VerifyRecursively => "-r verifies its contents",
        Hint::ListSnapshots => "`eggsctl snapshot ls` lists the snapshots",
        Hint::PurgeOnly => {
            "choose --only name (the deleted entries) or --only below (what was deleted in the directory)"
        }
        Hint::CopyMoved => "--copy puts a copy here",
        Hint::UndeleteRecursively => "-r also copies its former contents",
        Hint::UndeleteAt => "-r with --at TIME restores what was deleted in this directory since then",
        Hint::UndeleteParent => {
            "undelete it first, or specify a time at which the whole path existed (--at) and a new path (--to)"
        }
        Hint::LookEarlier => "if it was deleted, use --at with a time before the deletion",
        Hint::CopyRecursively => "-r copies directories",
        Hint::CopySocketItself => "-r copies the socket itself",
        Hint::CopyWithinCluster => "`eggsctl cp` copies within the cluster",
        Hint::CopyFile => "`eggsctl put`, `get` and `cp` copy files",
        Hint::NameClusterPath => "write a path in the cluster as eggs:/path",
        Hint::DoNotDelete { or_skip_mounts: false } => "--delete would remove it",
        Hint::DoNotDelete { .. } => {
            "--delete would remove it; `eggsctl sync --one-file-system` skips mount points"
        }
        Hint::SkipMounts => "`eggsctl sync --one-file-system` skips mount points",
        Hint::RemoveInstead => "`eggsctl rm -r` removes a whole directory",
        Hint::WatchAfresh => {
            "read the whole tree with --at TIME, and watch with --from TIME and a new cursor file"
        }
        Hint::ConfirmFollow => {
            "--yes makes it match the source, and keeps its files in a snapshot for 30 days"
        }
        Hint::Salvage => "`eggsctl get --salvage` saves what is readable",
        Hint::ExcludeTheRest => "to copy only what --include matches, add --exclude '*' --include '*/'",
        Hint::FollowAfresh => "run the command again to make a new copy",
        _ => return None,
    })
}

/// Escapes control characters, which may come from file names, so that a message stays on one line.
pub fn one_line(text: &str) -> String {
    let shown = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    text.chars().map(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_name_the_path_and_the_reason() {
        let failure = CommandFailure::refused("/data", "file exists");
        assert_eq!(failure.line("mkdir").as_deref(), Some("eggsctl: mkdir: /data: file exists"));
        assert_eq!(failure.exit_code(), 1);
    }

    #[test]
    fn io_errors_are_lowercase_without_errno() {
        let error = io::Error::from_raw_os_error(2);
        assert_eq!(posix_words(&error), "no such file or directory");
        assert_eq!(posix_words(&io::Error::other("IO broke")), "IO broke");
    }

    #[test]
    fn control_characters_in_names_are_escaped() {
        let failure = CommandFailure::refused("/a\nb\x1b[31m", "no");
        assert_eq!(failure.line("ls").as_deref(), Some("eggsctl: ls: /a\\nb\\u{1b}[31m: no"));
    }

    #[test]
    fn closed_pipe_is_not_a_failure() {
        let failure = CommandFailure::output(&io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!(failure.exit_code(), DONE);
        assert!(failure.line("ls").is_none());
    }
}
