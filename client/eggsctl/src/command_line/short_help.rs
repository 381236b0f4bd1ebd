//! The short `-h` output for commands whose full help is longer than a screen: `eggsctl` itself, and `up`.
//!
//! clap uses one template for `-h` and `--help`, and manual pages lose the text of an option that is hidden
//! from `-h`. The help is therefore only shortened after `-h` has been seen.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, Command, CommandFactory as _, Parser as _};

use super::{EggsctlCli, HEADINGS};

/// The width of a small terminal.
const COLUMNS: usize = 80;
/// The column at which the command names next to a heading begin.
const INDENT: usize = 21;
/// The options that `up -h` shows.
const FIRST_OPTIONS: [&str; 8] =
    ["data", "listen", "advertise", "closed", "disk", "replicas", "detach", "s3"];

const FOOTER: &str = "\
To begin:
  eggsctl up --detach                start a cluster on this machine
  eggsctl put notes.txt /            store a file
  eggsctl ls -l /                    list a directory
  eggsctl ls --shuckle HOST:PORT /   use another cluster

`eggsctl help COMMAND` explains a command. `eggsctl --help` describes each one
in a line, and has the shared options and the exit codes.";

/// Parses the arguments. As in clap, help is returned as an error.
pub fn try_parse(arguments: &[OsString]) -> Result<EggsctlCli, clap::Error> {
    EggsctlCli::try_parse_from(arguments).map_err(|error| {
        let has_flag = arguments.iter().any(|argument| argument == "-h");
        let is_asked_for = has_flag && error.kind() == ErrorKind::DisplayHelp;
        if is_asked_for || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
            return shortened().try_get_matches_from(arguments).err().unwrap_or(error);
        }
        error
    })
}

/// Returns the command-line definition with shortened help.
fn shortened() -> Command {
    let root = EggsctlCli::command();
    let overview = overview(&root);
    let template = format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{overview}\n{FOOTER}");
    // `up` gets its own copies of the shared options, so that they are hidden only there.
    let shared: Vec<Arg> = root.get_arguments().cloned().collect();
    root.help_template(template).mut_subcommand("up", |up| {
        up.args(shared).mut_args(hide_unless_first).after_help("`eggsctl up --help` lists all options.")
    })
}

fn hide_unless_first(option: Arg) -> Arg {
    let is_first = option.get_long().is_some_and(|name| FIRST_OPTIONS.contains(&name));
    option.hide_short_help(!is_first).help_heading(None::<&str>)
}

/// Formats each heading with the names of its commands next to it.
fn overview(root: &Command) -> String {
    let style = root.get_styles().get_literal();
    let is_shown = |name: &&str| root.find_subcommand(name).is_some_and(|command| !command.is_hide_set());
    let line_break = format!("\n{:INDENT$}", "");
    let mut text = String::new();
    for (heading, names) in HEADINGS {
        let names = wrap(names.iter().copied().filter(is_shown)).join(&line_break);
        text.push_str(&format!("{style}{heading:INDENT$}{style:#}{names}\n"));
    }
    text
}

/// Wraps names into lines that fit next to a heading.
fn wrap<'a>(names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for name in names {
        match lines.last_mut() {
            Some(line) if INDENT + line.len() + 1 + name.len() <= COLUMNS => {
                line.push(' ');
                line.push_str(name);
            }
            _ => lines.push(name.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn help(line: &str) -> String {
        let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let help = try_parse(&arguments).unwrap_err();
        assert_eq!(help.exit_code(), 0, "{help}");
        help.to_string()
    }

    /// Counts the options in a help text. Their descriptions are indented further, and so are not counted.
    fn options(help: &str) -> usize {
        help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --")).count()
    }

    #[test]
    fn every_command_is_listed_under_a_heading() {
        let help = help("eggsctl -h");
        let overview = help.split("\n\n").find(|part| part.starts_with("Start ")).expect("headings");
        let listed: Vec<&str> = overview.lines().flat_map(|line| line[INDENT..].split(' ')).collect();
        let root = EggsctlCli::command();
        let shown = root.get_subcommands().filter(|command| !command.is_hide_set());
        assert_eq!(listed, shown.map(Command::get_name).collect::<Vec<_>>());
    }

    #[test]
    fn the_overview_fits_one_screen() {
        let help = help("eggsctl -h");
        assert!(help.lines().count() <= 40, "{help}");
        assert!(help.lines().all(|line| line.len() <= COLUMNS), "{help}");
    }

    #[test]
    fn short_help_of_up_shows_eight_options() {
        let short = help("eggsctl up -h");
        assert_eq!(options(&short), 8 + ["--help", "--version"].len(), "{short}");
        for line in ["eggsctl up --help", "eggsctl help up"] {
            assert!(help(line).contains("--scrub-period"), "{line}");
        }
        assert!(help("eggsctl put -h").contains("--shuckle"));
    }
}
