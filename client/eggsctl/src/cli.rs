//! The command line: what can be typed. One file per command under `commands/`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use eggs_client::{Client, Login, View};
use eggs_proto::Time;
use futures_util::future::LocalBoxFuture;

use crate::commands;
use crate::context::Context;
use crate::failure::Outcome;
use crate::moment::Moment;
use crate::output::Color;
use crate::paths::ClusterPath;
use crate::{place, times};

/// EggsFS: a filesystem spread over many disks.
///
/// `eggsctl up` runs a whole cluster in one process. The other commands use that cluster, or the one that --shuckle (or
/// EGGS_SHUCKLE) names. Paths in the cluster are absolute.
#[derive(Debug, Parser)]
#[command(
    name = "eggsctl",
    version,
    subcommand_required = true,
    arg_required_else_help = true,
    propagate_version = true,
    max_term_width = 100,
    after_help = "Exit codes: 0 done; 1 refused, or something was found; 2 wrong usage; 3 no cluster answered in time.\n\
                  Names are any bytes: a terminal gets them escaped, pipes get them raw. In JSON, names that are not\n\
                  UTF-8 have their bytes in `name_hex` beside `name`; inodes are hexadecimal strings; times are\n\
                  nanoseconds since 1970 (`…_ns`) and RFC 3339."
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// Options of every command.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Options of every command")]
pub struct Global {
    /// Address of shuckle, the registry of the cluster. Separate several addresses by commas; one that answers is
    /// enough [default: those of the login, else 127.0.0.1:5000]
    #[arg(
        long = "shuckle",
        global = true,
        env = "EGGS_SHUCKLE",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        value_parser = shuckle_address
    )]
    typed_shuckle: Vec<String>,

    /// How long to try before the cluster counts as unreachable, as in 30s, 500ms or 2m [default: 30s]. Commands that
    /// wait for something wait for at most this time [default: without end]
    #[arg(long = "timeout", global = true, env = "EGGS_TIMEOUT", value_name = "TIME", value_parser = times::typed_duration)]
    pub typed_timeout: Option<Duration>,

    /// Print what happens to standard error; twice for more
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,

    /// When to use colours
    #[arg(long, global = true, value_enum, value_name = "WHEN", default_value_t)]
    pub color: Color,
}

impl Global {
    /// The addresses from the command line or the environment, if there are any.
    pub fn named(&self) -> Option<&[String]> {
        Some(&self.typed_shuckle[..]).filter(|addresses| !addresses.is_empty())
    }

    /// The addresses of the registry: those that were named, else those of this user's login.
    pub fn shuckle(&self) -> Vec<String> {
        if let Some(named) = self.named() {
            return named.to_vec();
        }
        // If the login cannot be read, connecting says why.
        let login = Login::find().ok().flatten().filter(|login| !login.addresses.is_empty());
        login.map_or_else(|| vec![eggs_client::DEFAULT_SHUCKLE.to_owned()], |login| login.addresses)
    }

    /// How long one operation is tried.
    pub fn timeout(&self) -> Duration {
        self.typed_timeout.unwrap_or(eggs_client::DEFAULT_TIMEOUT)
    }

    /// How long to wait for work that the cluster does in the background.
    pub fn wait_timeout(&self) -> Duration {
        /// In effect without end.
        const NO_END: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
        self.typed_timeout.unwrap_or(NO_END)
    }
}

pub fn shuckle_address(text: &str) -> Result<String, String> {
    let text = text.trim();
    let address = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/');
    match address.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0) => {
            Ok(address.to_owned())
        }
        _ => Err("HOST:PORT is expected, as in 127.0.0.1:5000".to_owned()),
    }
}

/// Prints JSON instead of text.
#[derive(Debug, Clone, Copy, Args)]
pub struct JsonFlag {
    /// Print one JSON document
    #[arg(long)]
    pub json: bool,
}

/// Reads the past.
#[derive(Debug, Clone, Args)]
pub struct AtArg {
    /// Read the past, as it was at this time or in the snapshot of this name: 10min (ago), 'yesterday 18:00', monday,
    /// 2026-12-01, '2026-12-01 18:00', RFC 3339
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    at: Option<Moment>,
}

impl AtArg {
    /// As it was typed, if it was.
    pub fn typed(&self) -> Option<&str> {
        self.at.as_ref().map(Moment::text)
    }

    /// By the cluster's clock; unset is now. `paths` are what the command reads: they tell snapshots of one name apart.
    pub async fn time(&self, client: &Client, paths: &[ClusterPath]) -> Outcome<Time> {
        let Some(at) = &self.at else { return Ok(Time::ZERO) };
        at.past(client, paths).await
    }

    /// The tree as it was then.
    pub async fn view(&self, context: &Context, paths: &[ClusterPath]) -> Outcome<View> {
        let client = context.client().await?;
        Ok(client.at(self.time(client, paths).await?).with_whole_trees())
    }
}

/// Sizes for people. It takes `-h`, so the help of these commands is at `--help` alone.
#[derive(Debug, Clone, Copy, Args)]
pub struct HumanFlag {
    /// Print sizes as in 1.5 GiB instead of bytes
    #[arg(short = 'h', long = "human-readable")]
    pub human: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

/// Options of commands that change the cluster itself.
#[derive(Debug, Clone, Args)]
pub struct SecretArgs {
    #[arg(long, env = "EGGS_SECRET_FILE", value_name = "FILE", help = format!("The file with the cluster's secret. If `eggsctl up` runs the cluster on this host, it is found [default: secret in the data directory of `eggsctl up`, which is EGGS_DATA, else {}]", place::DEFAULT_DATA))]
    pub secret_file: Option<PathBuf>,
}

macro_rules! commands {
    ($($(#[$doc:meta])* $variant:ident($module:ident) = $name:literal;)*) => {
        /// One variant per command, in the order of the help.
        #[derive(Debug, Subcommand)]
        pub enum Command {
            $($(#[$doc])* #[command(name = $name)] $variant(commands::$module::$variant),)*
        }

        impl Command {
            /// The name its messages start with.
            pub fn name(&self) -> &'static str {
                match self { $(Command::$variant(_) => $name,)* }
            }

            /// Returns a trait object: a future that may be any of the commands would have the code of all of them wherever it is
            /// polled or dropped.
            pub fn run(self, context: &Context) -> LocalBoxFuture<'_, Outcome> {
                match self { $(Command::$variant(command) => Box::pin(command.run(context)),)* }
            }
        }
    };
}

commands! {
    Up(up) = "up";
    Down(down) = "down";
    Status(status) = "status";
    Doctor(doctor) = "doctor";
    Login(login) = "login";
    Logout(logout) = "logout";
    User(user) = "user";
    Close(close) = "close";
    Host(host) = "host";
    Shard(shard) = "shard";
    Drain(drain) = "drain";
    Recover(recover) = "recover";
    Df(df) = "df";
    Du(du) = "du";
    Disk(disk) = "disk";
    Repairs(repairs) = "repairs";
    Scrub(scrub) = "scrub";
    Restripe(restripe) = "restripe";
    Mount(mount) = "mount";
    Umount(umount) = "umount";
    Mounts(mounts) = "mounts";
    Chaos(chaos) = "chaos";
    Ls(ls) = "ls";
    Tree(tree) = "tree";
    Find(find) = "find";
    Stat(stat) = "stat";
    Log(log) = "log";
    Cat(cat) = "cat";
    Put(put) = "put";
    Get(get) = "get";
    Sync(sync) = "sync";
    Mkdir(mkdir) = "mkdir";
    Rmdir(rmdir) = "rmdir";
    Mv(mv) = "mv";
    Publish(publish) = "publish";
    Cp(cp) = "cp";
    Rm(rm) = "rm";
    Undelete(undelete) = "undelete";
    Purge(purge) = "purge";
    Snapshot(snapshot) = "snapshot";
    Gc(gc) = "gc";
    Ln(ln) = "ln";
    Readlink(readlink) = "readlink";
    Chmod(chmod) = "chmod";
    Touch(touch) = "touch";
    CreateTestFile(create_test_file) = "create-test-file";
    Policy(policy) = "policy";
    Checksum(checksum) = "checksum";
    Verify(verify) = "verify";
    Why(why) = "why";
    Txn(txn) = "txn";
    Fsck(fsck) = "fsck";
    #[command(hide = true)]
    Complete(complete) = "complete";
    Completions(completions) = "completions";
    Man(man) = "man";
}

impl Command {
    /// These drain on a signal by themselves, and say where their logs go. Every other command is simply dropped.
    pub fn is_service(&self) -> bool {
        matches!(self, Command::Up(_) | Command::Mount(_) | Command::Chaos(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_sound() {
        Cli::command().debug_assert();
    }

    fn code(arguments: &[&str]) -> i32 {
        match Cli::try_parse_from(std::iter::once(&"eggsctl").chain(arguments)) {
            Ok(_) => 0,
            Err(error) => error.exit_code(),
        }
    }

    #[test]
    fn what_makes_no_sense_is_usage() {
        for arguments in [
            &["mkdir"][..],
            &["mkdir", "relative"],
            &["nonsense"],
            &["ls", "--since", "5m", "/"],
            &["ls", "--since", "1/2/3", "--dead", "/"],
            &["ls", "--shuckle", "nowhere", "/"],
            &["ls", "--timeout", "0", "/"],
            &["put", "only-source"],
            &["mv", "/only"],
            &["mkdir", "-m", "99", "/a"],
            &["mkdir", "--no-spread", "/a"],
            &["mkdir", "-p", "--spread", "--no-spread", "/a"],
            &["up", "--replicas", "2"],
            &["shard"],
            &["shard", "replicas", "256"],
            &["shard", "add-replica", "7"],
            &["shard", "move-replica", "7", "a"],
            &["drain"],
            &["host", "join", "eggs-invite-x"],
            &["user"],
            &["user", "add", "ann"],
            &["user", "add", "ann", "--role", "daemon"],
            &["drain", "a", "--undo", "--no-wait", "b"],
            &["undelete"],
            &["undelete", "/a", "/b"],
            &["undelete", "/a", "--to", "relative"],
            &["policy", "set", "/a"],
            &["policy", "set", "/a", "span=64M:4-2"],
            &["policy", "unset", "/a", "spam"],
            &["policy", "set", "/a", "keep=soon"],
            &["snapshot", "create"],
            &["snapshot", "create", "a", "relative"],
            &["gc"],
            &["gc", "status", "/a"],
            &["checksum", "-a", "md5", "/a"],
            &["verify"],
            &["purge"],
            &["purge", "/a", "--older-than", "1d", "--before", "now"],
            &["ls", "--deleted", "-R", "/"],
            &["disk"],
            &["disk", "drain"],
            &["disk", "drain", "a", "--undo", "--wait"],
            &["disk", "set-flags", "a", "--set", "LOST"],
            &["restripe"],
            &["restripe", "cancel", "0"],
            &["up", "--scrub-period", "1s"],
            &["sync", "only-source"],
            &["find", "/", "--name", "[a"],
            &["du", "-s", "-d", "1", "/"],
            &["cat", "--at", "", "/a"],
            &["put", "--at", "10min", "a", "/a"],
            &["log"],
            &["log", "-n", "0", "/a"],
            &["publish", "/a"],
            &["publish", "a", "/a"],
            &["undelete", "/a", "--dry-run", "--json"],
            &["mount"],
            &["mount", "/m", "relative"],
            &["mount", "/m", "--uid", "me"],
            &["umount"],
        ] {
            assert_eq!(code(arguments), 2, "{arguments:?}");
        }
    }

    #[test]
    fn what_makes_sense_is_taken() {
        for arguments in [
            &["up", "--data", "d", "--listen", "127.0.0.1:0", "--disks", "3", "--detach"][..],
            &["up", "--replicas", "3", "--read-lease"],
            &["down"],
            &["status", "--shuckle", "a:5000,b:5000,c:5000", "--check"],
            &["shard", "replicas"],
            &["shard", "replicas", "0-15", "crossdir,shuckle", "--json"],
            &["shard", "add-replica", "7", "d", "--no-wait", "--secret-file", "s"],
            &["shard", "remove-replica", "all", "d", "--force"],
            &["shard", "move-replica", "0..255", "a", "d", "--timeout", "10m"],
            &["shard", "transfer-leader", "crossdir", "b"],
            &["drain", "a", "--no-wait"],
            &["drain", "a", "--undo", "--json"],
            &["host", "ls", "--json"],
            &["host", "invite", "--secret-file", "s"],
            &["host", "join", "eggs-invite-x", "--secret-file", "s"],
            &["user", "add", "ann", "--role", "writer"],
            &["user", "rm", "ann"],
            &["user", "ls", "--json"],
            &["login"],
            &["login", "eggs-login-x"],
            &["logout"],
            &["close", "--yes"],
            &["disk", "ls", "--json"],
            &["disk", "drain", "0x12", "/disks/01", "--wait"],
            &["disk", "decommission", "12", "--yes"],
            &["disk", "set-flags", "12", "--set", "no_read,NO_WRITE", "--clear", "decommissioned"],
            &["repairs", "--watch"],
            &["scrub", "--json"],
            &["restripe", "/a", "--wait"],
            &["restripe", "ls"],
            &["restripe", "cancel", "3"],
            &["up", "--lost-after", "2min", "--no-rebalance", "--repair-rate", "100"],
            &["hosts"],
            &["mkdir", "-p", "-m", "0750", "/a/b", "/c"],
            &["mkdir", "-p", "--no-spread", "/a"],
            &["ls"],
            &["ls", "-lR", "--json", "/a"],
            &["ls", "--dead", "--since", "5m ago", "--until", "now", "/a"],
            &["ls", "-d", "/a", "--shuckle", "localhost:5000", "--timeout", "2s"],
            &["put", "-r", "a", "b", "/c/"],
            &["put", "-", "/c"],
            &["get", "-r", "/a", "."],
            &["cat", "/a", "-", "--offset", "3", "--length", "9"],
            &["rm", "-rf", "/a"],
            &["undelete", "/a"],
            &["undelete", "-r", "/a", "--at", "5m ago", "--to", "/b", "--json"],
            &["purge", "/a", "--older-than", "30d", "--yes", "--json"],
            &["purge", "/", "--before", "2026-01-01"],
            &["ls", "--dead", "--deleted", "/a"],
            &["ls", "--deleted", "--since", "5m ago", "/a"],
            &["ln", "-s", "target", "/link"],
            &["policy", "get", "/a"],
            &["policy", "set", "/a", "span=64K:mirror3,64M:4+2", "stripe=1M", "--json"],
            &["policy", "unset", "/a", "span", "all"],
            &["policy", "set", "/a", "keep=30d", "versions=100", "daily=7", "weekly=5", "--now"],
            &["policy", "set", "/a", "snapshot=30d,5v"],
            &["policy", "unset", "/a", "keep", "snapshot"],
            &["snapshot", "create", "before", "/a", "--for", "7d", "--at", "10min"],
            &["snapshot", "ls", "--json"],
            &["snapshot", "rm", "before"],
            &["snapshot", "rm", "daily-2026-12-22", "inode", "0x1ee0000000000002"],
            &["gc", "run", "--dry-run", "--json", "/a"],
            &["gc", "pause"],
            &["checksum", "-a", "blake3", "/a", "/b", "--json"],
            &["verify", "-r", "/", "--report=false", "--json"],
            &["why", "/a", "--offset", "3", "--length", "9", "--json"],
            &["txn", "list", "--json"],
            &["complete", "--", "eggsctl ls --he", "--he"],
            &["complete", "--", "eggsctl ls ", ""],
            &["completions", "bash"],
            &["man", "/tmp/x"],
            &["ls", "-lh", "--sort", "size", "-r", "/logs/*.gz"],
            &["du", "-sh", "/a"],
            &["du", "-h", "-d", "1"],
            &["df", "-h"],
            &["tree", "-L", "2", "/a"],
            &["find", "/a", "--name", "*.gz", "--min-size", "1M", "--type", "f", "-0"],
            &["rm", "-i", "--glob", "/a/*"],
            &["sync", "a/", "eggs:/b", "--delete", "--exclude", "*.tmp", "--dry-run"],
            &["sync", "eggs:/b", "a", "--checksum", "--bwlimit", "10M", "--json"],
            &["ls", "--at", "10min", "/a"],
            &["stat", "--at", "yesterday 18:00", "/a"],
            &["cat", "--at", "2026-12-01", "/a"],
            &["get", "--at", "2h30m", "-r", "/a", "b"],
            &["cp", "--at", "monday", "/a", "/a"],
            &["sync", "--at", "today 9:00", "eggs:/a", "b"],
            &["find", "--at", "2026-12-01 18:00", "/a", "--older", "1960-01-01"],
            &["tree", "--at", "2026-12-01T18:00:00Z"],
            &["du", "--at", "now", "/a"],
            &["checksum", "--at", "1700000000000000000", "/a"],
            &["log", "-n", "5", "-h", "/a", "--json"],
            &["log", "--at", "2h", "/a"],
            &["publish", "/new", "/a"],
            &["undelete", "-r", "/a", "--at", "5min", "--copy", "--dry-run"],
            &["touch", "-d", "1969-07-20", "/a"],
            &["mount", "m"],
            &[
                "mount",
                "/m",
                "/a",
                "--at",
                "yesterday",
                "--read-only",
                "--allow-other",
                "--uid",
                "0",
                "--gid",
                "7",
            ],
            &["mount", "/m", "--foreground", "--meta-ttl", "0", "--grace", "2min"],
            &["umount", "--lazy", "/m", "n"],
            &["mounts", "--json"],
            &["mounts", "--here"],
        ] {
            assert_eq!(code(arguments), 0, "{arguments:?}");
        }
    }
}
