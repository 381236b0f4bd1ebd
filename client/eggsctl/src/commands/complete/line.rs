//! Parses a partially typed command line into words, and determines what kind of name the last word is.

use std::any::TypeId;

use clap::{Arg, ArgAction, Command};
use eggs_trees::Moment;
use eggs_trees::path::IN_CLUSTER;

/// A description of the word to complete at the end of a line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CompletionRequest {
    pub kind: CompletionKind,
    /// The beginning of the word that is not part of the name: `eggs:`, `--to=`.
    pub lead: String,
    /// The part of the name that was typed so far.
    pub typed: String,
    /// Whether local files are valid completions too.
    pub files: bool,
    /// The registry addresses given on the line, if any.
    pub shuckle: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompletionKind {
    Path,
    /// The name of a deleted entry, or a directory that may contain one.
    Deleted,
    Host,
    Disk,
    /// A replication group: a shard, the coordinator or the registry.
    Group,
    /// The name of a snapshot.
    Snapshot,
    /// The name of a snapshot, used in place of a time.
    Moment,
    User,
}

/// Determines what to complete at the end of `line`. Returns `None` if no cluster name is valid there. `root`
/// must be built.
pub fn asked(root: &Command, line: &str) -> Option<CompletionRequest> {
    let words = words(line);
    let (last, before) = words.split_last()?;
    // Skip environment variable assignments before the program name.
    let mut before = before.iter().skip_while(|word| word.contains('='));
    before.next()?;
    let mut command = root;
    let mut option = None::<&Arg>;
    let mut operands = 0;
    let mut only_operands = false;
    let mut shuckle = None;
    for word in before {
        if let Some(option) = option.take() {
            shuckle = (option.get_long() == Some("shuckle")).then_some(word.clone()).or(shuckle);
        } else if only_operands || word == "-" || !word.starts_with('-') {
            match command.find_subcommand(word) {
                Some(below) if operands == 0 => command = below,
                _ => operands += 1,
            }
        } else if let Some(address) = word.strip_prefix("--shuckle=") {
            shuckle = Some(address.to_owned());
        } else {
            only_operands = word == "--";
            option = open_option(command, word);
        }
    }
    let (kind, mut lead) = match option {
        Some(option) => (kind_of(command, option, 0)?, 0),
        None if last.starts_with('-') && !only_operands => {
            let (name, value) = last.strip_prefix("--")?.split_once('=')?;
            let option = command.get_arguments().find(|argument| argument.get_long() == Some(name))?;
            (kind_of(command, option, 0)?, last.len() - value.len())
        }
        None => (operand(command, operands)?, 0),
    };
    let files = kind == CompletionKind::Path && matches!(command.get_name(), "put" | "get") && operands > 0;
    match kind {
        CompletionKind::Path | CompletionKind::Deleted if last[lead..].starts_with(IN_CLUSTER) => {
            lead += IN_CLUSTER.len();
        }
        CompletionKind::Path if command.get_name() == "sync" => return None,
        // The word is a subcommand, or a local file whose path may be relative.
        CompletionKind::Path
            if !last[lead..].starts_with('/') && (command.has_subcommands() || files && !last.is_empty()) =>
        {
            return None;
        }
        CompletionKind::Group => lead += last[lead..].rfind(',').map_or(0, |comma| comma + 1),
        CompletionKind::Path
        | CompletionKind::Deleted
        | CompletionKind::Host
        | CompletionKind::Disk
        | CompletionKind::Snapshot
        | CompletionKind::Moment
        | CompletionKind::User => {}
    }
    let (lead, typed) = last.split_at(lead);
    Some(CompletionRequest { kind, lead: lead.to_owned(), typed: typed.to_owned(), files, shuckle })
}

/// Returns the option at the end of a command-line word, if that option takes the next word as its value.
fn open_option<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    let takes_next = |option: &&Arg| option.get_num_args().is_some_and(|values| values.min_values() > 0);
    if let Some(name) = word.strip_prefix("--") {
        return command.get_arguments().find(|option| option.get_long() == Some(name)).filter(takes_next);
    }
    // In a group of short options, the first one that takes a value uses the rest of the word as that value.
    let mut letters = word.chars().skip(1);
    let option = letters.find_map(|letter| {
        command.get_arguments().find(|option| option.get_short() == Some(letter)).filter(takes_next)
    });
    option.filter(|_| letters.next().is_none())
}

/// Returns the kind of name that the operand at this index takes.
fn operand(command: &Command, number: usize) -> Option<CompletionKind> {
    let mut many = false;
    command.get_positionals().enumerate().take(number + 1).find_map(|(first, argument)| {
        // After an argument that takes several values, the word may belong to any of the following ones.
        many |= matches!(argument.get_action(), ArgAction::Append);
        if many || first == number { kind_of(command, argument, number - first) } else { None }
    })
}

/// Returns the kind of name that value number `at` of an argument takes, based on its value name in the help.
fn kind_of(command: &Command, argument: &Arg, at: usize) -> Option<CompletionKind> {
    let names = argument.get_value_names()?;
    match (names.get(at).or(names.last())?.as_str(), command.get_name()) {
        ("PATH", "undelete" | "purge") => Some(CompletionKind::Deleted),
        ("PATH" | "NEWPATH" | "TARGET", _)
        | ("SRC" | "DST" | "STAGING", "cp" | "mv" | "publish" | "sync")
        | ("DST", "put")
        | ("SRC", "get") => Some(CompletionKind::Path),
        ("HOST" | "FROM" | "TO", _) => Some(CompletionKind::Host),
        ("DISK", _) => Some(CompletionKind::Disk),
        ("USER", "grant" | "revoke" | "grants" | "add" | "list") => Some(CompletionKind::User),
        ("SHARD", _) => Some(CompletionKind::Group),
        ("SNAPSHOT", _) => Some(CompletionKind::Snapshot),
        _ if argument.get_value_parser().type_id() == TypeId::of::<Moment>() => Some(CompletionKind::Moment),
        _ => None,
    }
}

/// Splits a line into unquoted words, as shells do. The last word is the one being typed, and may be empty.
pub fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut letters = line.chars().peekable();
    while let Some(letter) = letters.next() {
        if quote.is_none() && letter.is_ascii_whitespace() {
            words.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_default();
        match (quote, letter) {
            (Some(open), _) if letter == open => quote = None,
            (None, '\'' | '"') => quote = Some(letter),
            (None, '\\') => word.extend(letters.next()),
            // Between double quotes, a backslash is an ordinary character unless one of these follows.
            (Some('"'), '\\') => {
                word.extend(letters.next_if(|next| "\"\\$`".contains(*next)).or(Some(letter)));
            }
            _ => word.push(letter),
        }
    }
    words.push(word.unwrap_or_default());
    words
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::command_line::EggsctlCli;
    use eggs_trees::ClusterPath;

    fn root() -> Command {
        let mut root = EggsctlCli::command();
        root.build();
        root
    }

    #[test]
    fn lines_are_split_as_shells_do_it() {
        for (line, expected) in [
            ("", &[""][..]),
            ("a  b ", &["a", "b", ""]),
            (r"ls /a\ b", &["ls", "/a b"]),
            ("ls '/a b' \"/c $d", &["ls", "/a b", "/c $d"]),
            (r#"ls "/a\"b\c" ''"#, &["ls", r#"/a"b\c"#, ""]),
            (r#"ls it\'s'"'"#, &["ls", "it's\""]),
            ("ls \\", &["ls", ""]),
        ] {
            assert_eq!(words(line), expected, "{line}");
        }
    }

    #[test]
    fn last_word_is_classified() {
        let root = root();
        for (line, kind, lead, typed) in [
            ("eggsctl ls /da", CompletionKind::Path, "", "/da"),
            ("eggsctl ls ", CompletionKind::Path, "", ""),
            ("eggsctl ls -lR --sort size /a /b", CompletionKind::Path, "", "/b"),
            ("eggsctl -v --shuckle a:1 ls --timeout=3s /b", CompletionKind::Path, "", "/b"),
            ("A=b target/eggsctl ls -- /b", CompletionKind::Path, "", "/b"),
            ("eggsctl chmod 644 /a", CompletionKind::Path, "", "/a"),
            ("eggsctl cat -", CompletionKind::Path, "none", ""),
            ("eggsctl undelete --to /a", CompletionKind::Path, "", "/a"),
            ("eggsctl undelete /x --to=/a", CompletionKind::Path, "--to=", "/a"),
            ("eggsctl undelete -r --to /x /a", CompletionKind::Deleted, "", "/a"),
            ("eggsctl purge --yes /a", CompletionKind::Deleted, "", "/a"),
            ("eggsctl sync . eggs:/a", CompletionKind::Path, "eggs:", "/a"),
            ("eggsctl put f eggs:/a", CompletionKind::Path, "eggs:", "/a"),
            ("eggsctl undelete /x --to=eggs:/a", CompletionKind::Path, "--to=eggs:", "/a"),
            ("eggsctl sync . /a", CompletionKind::Path, "none", ""),
            ("eggsctl restripe /a", CompletionKind::Path, "", "/a"),
            ("eggsctl restripe ", CompletionKind::Path, "none", ""),
            ("eggsctl restripe l", CompletionKind::Path, "none", ""),
            ("eggsctl policy set /a", CompletionKind::Path, "", "/a"),
            ("eggsctl policy set /a sp", CompletionKind::Path, "none", ""),
            ("eggsctl find --name /a", CompletionKind::Path, "none", ""),
            ("eggsctl drain eg", CompletionKind::Host, "", "eg"),
            ("eggsctl disks drain --wait --host ", CompletionKind::Host, "", ""),
            ("eggsctl shard move-replica 0-15 a ", CompletionKind::Host, "", ""),
            ("eggsctl shard replicas 3,cro", CompletionKind::Group, "3,", "cro"),
            ("eggsctl disk forget 0x1 eggs1:/d", CompletionKind::Disk, "", "eggs1:/d"),
            ("eggsctl ls --at be", CompletionKind::Moment, "", "be"),
            ("eggsctl purge --before=be", CompletionKind::Moment, "--before=", "be"),
            ("eggsctl snapshot rm be", CompletionKind::Snapshot, "", "be"),
            ("eggsctl l", CompletionKind::Path, "none", ""),
            ("eggsctl", CompletionKind::Path, "none", ""),
            ("eggsctl ls --re", CompletionKind::Path, "none", ""),
            ("eggsctl ls --sort ", CompletionKind::Path, "none", ""),
            ("eggsctl man /a", CompletionKind::Path, "none", ""),
        ] {
            let found = asked(&root, line).map(|asked| (asked.kind, asked.lead, asked.typed));
            let expected = (lead != "none").then(|| (kind, lead.to_owned(), typed.to_owned()));
            assert_eq!(found, expected, "{line}");
        }
        assert_eq!(asked(&root, "eggsctl --shuckle a:1 ls /").unwrap().shuckle.as_deref(), Some("a:1"));
        assert_eq!(asked(&root, "eggsctl ls --shuckle=b:1 /").unwrap().shuckle.as_deref(), Some("b:1"));
    }

    #[test]
    fn local_files_are_offered_only_where_valid() {
        let root = root();
        let files = |line| asked(&root, line).map(|asked| asked.files);
        assert_eq!(files("eggsctl put /a"), None, "only files");
        assert_eq!(files("eggsctl put a /a"), Some(true));
        assert_eq!(files("eggsctl put a ./b"), None);
        assert_eq!(files("eggsctl get /a"), Some(false));
        assert_eq!(files("eggsctl get /a /b"), Some(true));
        assert_eq!(files("eggsctl get -r /a ba"), None);
        assert_eq!(files("eggsctl cp /a /b"), Some(false));
    }

    /// Arguments are recognised by their value name, so a path argument with an unexpected value name would
    /// not be completed. fish also needs each such option to be listed.
    #[test]
    fn every_path_argument_and_name_option_is_completed() {
        let root = root();
        let fish = include_str!("../completions/names.fish");
        let (mut waiting, mut paths): (Vec<&Command>, u32) = (root.get_subcommands().collect(), 0);
        while let Some(command) = waiting.pop() {
            waiting.extend(command.get_subcommands());
            for argument in command.get_arguments() {
                let kind = kind_of(command, argument, 0);
                let about = format!("{} {argument}", command.get_name());
                if argument.get_value_parser().type_id() == TypeId::of::<ClusterPath>() {
                    assert!(
                        matches!(kind, Some(CompletionKind::Path | CompletionKind::Deleted)),
                        "{about}: {kind:?}"
                    );
                    paths += 1;
                }
                if let Some(option) = argument.get_long().filter(|_| kind.is_some()) {
                    assert!(fish.contains(&format!(" -l {option} ")), "{about}");
                }
            }
        }
        assert!(paths > 20, "{paths}");
    }
}
