//! Leads from commands and options that people know from other tools to those of `eggsctl`.

use std::ffi::OsString;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory as _, Parser as _};

use super::EggsctlCli;

/// Commands that do not exist, each with the command that does their job.
const COMMANDS: [(&[&str], &str); 27] = [
    (
        &["start", "run", "serve", "server", "init", "format", "mkfs"],
        "`eggsctl up --detach` starts a cluster on this machine",
    ),
    (&["restart"], "run `eggsctl down`, and then `eggsctl up --detach`"),
    (&["version"], "`eggsctl --version` prints the version"),
    (&["info", "show"], "`eggsctl status` describes the cluster, and `eggsctl stat PATH` a file"),
    (&["head", "tail", "less", "more", "wc"], "pipe the output of `eggsctl cat PATH` to that program"),
    (
        &["grep", "edit", "vi", "vim", "nano", "tar", "zip", "unzip"],
        "`eggsctl mount DIR` makes the cluster a local directory, in which any program works",
    ),
    (
        &["md5sum", "md5"],
        "pipe the output of `eggsctl cat PATH` to md5sum, or use `eggsctl checksum -a sha256 PATH`",
    ),
    (&["unshare"], "`eggsctl share rm PATH` revokes the links to a file or directory"),
    (&["rsync", "mirror"], "`eggsctl sync DIR eggs:/DIR` copies what differs"),
    (
        &["scp", "import", "add"],
        "`eggsctl put FILE /DIR` stores a file, and `eggsctl get /FILE .` fetches one",
    ),
    (
        &["trash", "deleted"],
        "`eggsctl find --deleted` lists deleted files, and `eggsctl undelete PATH` restores one",
    ),
    (&["undo", "unrm", "untrash"], "`eggsctl undelete PATH` restores a deleted file"),
    (
        &["rollback", "revert", "checkout"],
        "`eggsctl cp --at TIME FILE FILE` rolls a file back, and `eggsctl sync --at TIME --delete eggs:/DIR eggs:/DIR` a directory",
    ),
    (&["prune", "empty-trash", "clean", "cleanup"], "`eggsctl purge PATH` removes history permanently"),
    (&["free", "usage", "space"], "`eggsctl df` shows the free space, and `eggsctl du -h -d 1` what uses it"),
    (&["drives", "nodes"], "`eggsctl status --all` lists the hosts and disks"),
    (&["useradd", "adduser"], "`eggsctl user add NAME --role writer` adds a user"),
    (&["passwd"], "users have logins instead of passwords; `eggsctl user renew NAME` makes a new one"),
    (&["mb", "bucket", "mkbucket"], "a bucket is a directory: `eggsctl mkdir /NAME`"),
    (&["link", "presign", "url"], "`eggsctl share PATH` makes a link that works without a login"),
    (&["ui", "web", "gui", "open", "console"], "`eggsctl dashboard` prints a link to the dashboard"),
    (&["chgrp"], "`eggsctl chown :GROUP PATH` changes the group"),
    (
        &["cd", "pwd"],
        "there is no working directory; write paths as /path, or work in a mount: `eggsctl mount DIR`",
    ),
    (&["sha256sum", "hash", "sum"], "`eggsctl checksum -a sha256 PATH` prints the SHA-256 of a file"),
    (
        &["logs"],
        "`eggsctl events` lists what has happened in the cluster, and `eggsctl log PATH` the versions of a file",
    ),
    (&["check"], "`eggsctl doctor` checks the cluster, and `eggsctl verify -r PATH` the files"),
    (
        &["config", "set", "retention"],
        "`eggsctl policy set PATH keep=30d` changes the settings of a directory",
    ),
];

const DIFF_TIP: &str = "--from and --to take times or snapshots: `eggsctl diff --from NAME /PATH`";
/// For a command and a part of the name of its missing or invalid argument, the tip.
const EXAMPLES: [(&str, &str, &str); 7] = [
    ("diff", "--from", DIFF_TIP),
    ("diff", "PATH", DIFF_TIP),
    ("create", "PATH", "the name comes first: `eggsctl snapshot create NAME /PATH`"),
    (
        "add",
        "--role",
        "a reader may read all files, a writer may change them, and an admin manages the cluster; the role none is for users who only get grants",
    ),
    ("put", "SRC", "the last path is the destination in the cluster: `eggsctl put notes.txt /`"),
    ("get", "SRC", "the last path is the local destination: `eggsctl get /notes.txt .`"),
    ("mv", "SRC", "mv moves within the cluster; `eggsctl cp notes.txt eggs:/` copies a local file into it"),
];

const ADDRESS_OPTIONS: [&str; 7] =
    ["--host", "--cluster", "--address", "--url", "--endpoint", "--endpoint-url", "-H"];
/// Options that a command does not have, each with the option that does their job if the command has that one.
const OPTIONS: [(&[&str], &str, &str); 7] = [
    (&["--detach", "--daemon", "--background"], "foreground", "a mount runs in the background by default"),
    (&["--force", "-f", "-y"], "yes", "--yes skips the confirmation"),
    (&["--format", "--output", "-o", "-c", "--printf"], "json", "--json prints every field for scripts"),
    (
        &["--time", "--date", "--snapshot", "--before", "--as-of"],
        "at",
        "--at takes a time or the name of a snapshot",
    ),
    (&["-mtime", "-mmin", "--mtime"], "newer", "--newer and --older take an age, as in --newer 7d"),
    (&["-size", "--size"], "min-size", "--min-size and --max-size take a size, as in --min-size 10M"),
    (&["--trash", "--removed"], "deleted", "--deleted lists deleted files"),
];
/// Subcommands that mean the same in every group that has one of them.
const VERBS: [&[&str]; 3] = [&["add", "create", "new"], &["rm", "delete", "del"], &["get", "show", "info"]];
/// The options of find(1) that `eggsctl find` spells differently.
const FIND_OPTIONS: [(&str, &str); 6] = [
    ("-name", "--name"),
    ("-iname", "--iname"),
    ("-type", "--type"),
    ("-maxdepth", "--max-depth"),
    ("-print0", "-0"),
    ("-deleted", "--deleted"),
];

/// Handles arguments that clap has rejected with `error`. Replaces spellings that have only one meaning, and parses
/// the arguments again. If they are still invalid, returns the error with a tip.
pub fn retry(arguments: &mut [OsString], mut error: clap::Error) -> Result<EggsctlCli, clap::Error> {
    let root = EggsctlCli::command();
    let mut command = &root;
    for argument in &arguments[1..] {
        command = command.find_subcommand(argument).unwrap_or(command);
    }
    let is_respelled = match error.kind() {
        ErrorKind::UnknownArgument if command.get_name() == "find" => respell_find(arguments),
        ErrorKind::InvalidSubcommand if command.get_name() != root.get_name() => {
            respell_verb(command, &error, arguments).is_some()
        }
        _ => false,
    };
    if is_respelled {
        return EggsctlCli::try_parse_from(&*arguments).or_else(|error| retry(arguments, error));
    }
    let tip = match error.kind() {
        ErrorKind::InvalidSubcommand if command.get_name() == root.get_name() => command_tip(&error),
        ErrorKind::InvalidSubcommand if command.get_name() == "snapshot" => {
            Some("`eggsctl snapshot create NAME /PATH` creates a snapshot")
        }
        ErrorKind::UnknownArgument => option_tip(command, arguments),
        ErrorKind::MissingRequiredArgument | ErrorKind::TooFewValues | ErrorKind::ValueValidation => {
            let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
            let is_meant = |(name, part, _): &&(&str, &str, &str)| {
                *name == command.get_name() && argument.contains(part)
            };
            EXAMPLES.iter().find(is_meant).map(|(.., tip)| *tip)
        }
        _ => None,
    };
    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip)]));
    }
    Err(error)
}

/// Replaces a subcommand, such as `create`, with the synonym that `group` has.
fn respell_verb(group: &clap::Command, error: &clap::Error, arguments: &mut [OsString]) -> Option<()> {
    let typed = error.get(ContextKind::InvalidSubcommand)?.to_string();
    let synonyms = VERBS.iter().find(|synonyms| synonyms.contains(&typed.as_str()))?;
    let own = synonyms.iter().find(|verb| group.find_subcommand(verb).is_some())?;
    *arguments.iter_mut().find(|argument| **argument == *typed)? = own.into();
    Some(())
}

/// Replaces the options of find(1) that have an exact equivalent. Returns whether there were any.
fn respell_find(arguments: &mut [OsString]) -> bool {
    let before = arguments.to_vec();
    for (at, argument) in before.iter().enumerate() {
        let value = before.get(at + 1).and_then(|value| value.to_str());
        if let Some((_, own)) = FIND_OPTIONS.iter().find(|(other, _)| argument == other) {
            arguments[at] = own.into();
        } else if let Some((own, limit)) = value.and_then(|value| find_limit(argument.to_str()?, value)) {
            arguments[at] = own.into();
            arguments[at + 1] = limit.into();
        }
    }
    before != arguments
}

/// Translates a limit such as `-size +1M` or `-mtime -7`. find(1) rounds sizes up, and ages down, to whole units.
fn find_limit(option: &str, value: &str) -> Option<(&'static str, String)> {
    let (sign, rest) = value.split_at_checked(1)?;
    let digits = rest.trim_end_matches(char::is_alphabetic);
    let number = u64::from(digits.parse::<u32>().ok()?);
    let unit = &rest[digits.len()..];
    let bytes = || {
        [("c", 1), ("", 512), ("k", 1 << 10), ("M", 1 << 20), ("G", 1 << 30)]
            .into_iter()
            .find(|own| own.0 == unit)
    };
    Some(match (option, sign, unit) {
        ("-size", "+", _) => ("--min-size", (number * bytes()?.1 + 1).to_string()),
        ("-size", "-", _) => ("--max-size", (number.checked_sub(1)? * bytes()?.1).to_string()),
        ("-mtime", "-", "") => ("--newer", format!("{number}d")),
        ("-mtime", "+", "") => ("--older", format!("{}d", number + 1)),
        ("-mmin", "-", "") => ("--newer", format!("{number}min")),
        ("-mmin", "+", "") => ("--older", format!("{number}min")),
        _ => return None,
    })
}

fn command_tip(error: &clap::Error) -> Option<&'static str> {
    let typed = error.get(ContextKind::InvalidSubcommand)?.to_string();
    COMMANDS.iter().find(|(others, _)| others.contains(&typed.as_str())).map(|(_, tip)| *tip)
}

fn option_tip(command: &clap::Command, arguments: &[OsString]) -> Option<&'static str> {
    let has = |option: &str| {
        let spellings = |own: &clap::Arg| {
            [own.get_long().map(|long| format!("--{long}")), own.get_short().map(|short| format!("-{short}"))]
        };
        command.get_arguments().flat_map(spellings).flatten().any(|own| own == option)
    };
    if command.get_name() == "diff" && !arguments.iter().any(|argument| argument == "--from") {
        return Some(DIFF_TIP);
    }
    if has("--bytes") && has("--history") {
        return Some("each limit has an option, as in `eggsctl quota set /PATH --bytes 1G`");
    }
    let typed = arguments.iter().filter_map(|argument| argument.to_str()?.split('=').next());
    typed.filter(|option| !has(option)).find_map(|option| {
        if ADDRESS_OPTIONS.contains(&option) {
            return Some("--shuckle HOST:PORT names the cluster, and so does --server");
        }
        let is_meant =
            |(others, own, _): &&(&[&str], &str, &str)| others.contains(&option) && has(&format!("--{own}"));
        OPTIONS.iter().find(is_meant).map(|(.., tip)| *tip)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<&'static str, String> {
        let mut arguments: Vec<OsString> =
            ["eggsctl"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
        let parsed = EggsctlCli::try_parse_from(&arguments).or_else(|error| retry(&mut arguments, error));
        parsed.map(|cli| cli.command.name()).map_err(|error| error.to_string())
    }

    #[test]
    fn spellings_of_other_tools_work() {
        for (line, name) in [
            ("stop", "down"),
            ("--server a:1 list -1 -lA /", "ls"),
            ("upload -av a /", "put"),
            ("cp -af a eggs:/b", "cp"),
            ("sync -avzP a eggs:/b", "sync"),
            ("find / -name a -iname b -type f -maxdepth 2", "find"),
            ("find / -size +1M -mtime -1 -print0", "find"),
            ("s3 key create ann", "s3"),
            ("snapshot delete a", "snapshot"),
            ("df -h .", "df"),
            ("share /a --expires 3d", "share"),
        ] {
            assert_eq!(parse(line), Ok(name), "{line}");
        }
    }

    #[test]
    fn limits_of_find_keep_their_rounding() {
        for (option, value, own, limit) in [
            ("-size", "+1M", "--min-size", "1048577"),
            ("-size", "-2k", "--max-size", "1024"),
            ("-mtime", "+7", "--older", "8d"),
        ] {
            assert_eq!(find_limit(option, value), Some((own, limit.to_owned())));
        }
        assert_eq!(find_limit("-size", "1M"), None);
    }

    #[test]
    fn other_guesses_get_a_tip() {
        for (line, tip) in [
            ("start", "`eggsctl up --detach`"),
            ("ls --host=a:1 /", "--shuckle HOST:PORT"),
            ("--cluster a:1 ls", "--shuckle HOST:PORT"),
            ("get /a", "`eggsctl get /notes.txt .`"),
            ("put a", "`eggsctl put notes.txt /`"),
            ("mv a eggs:/", "copies a local file"),
            ("user add ann", "a writer may change them"),
            ("purge --force /a", "--yes"),
            ("find / -name a -mtime 7", "--newer 7d"),
            ("snapshot create /a b", "the name comes first"),
            ("snapshot /a b", "snapshot create NAME /PATH"),
            ("diff before /a", "diff --from NAME"),
            ("diff /a /b", "diff --from NAME"),
            ("quota set /a 1G", "--bytes 1G"),
            ("mount --detach m", "in the background by default"),
            ("mount /Photos eggs", "the local directory comes first"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(tip), "{line}: {error}");
        }
    }

    #[test]
    fn tips_are_only_for_missing_commands_and_name_existing_ones() {
        let root = EggsctlCli::command();
        for (others, tip) in COMMANDS {
            assert!(others.iter().all(|other| root.find_subcommand(other).is_none()), "{others:?}");
            for line in tip.split('`').filter_map(|part| part.strip_prefix("eggsctl ")) {
                let line = line
                    .replace("GROUP", "0")
                    .replace(" PATH", " /a")
                    .replace("TIME FILE FILE", "1h /a /a")
                    .replace("TIME", "1h");
                assert!(line == "--version" || parse(&line).is_ok(), "{line}: {:?}", parse(&line));
            }
        }
    }
}
