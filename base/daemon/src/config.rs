//! Layered settings, in order of precedence: flags, `EGGS_*` environment variables, the TOML file
//! (`--config`), defaults.
//!
//! Settings are declared once, as a clap derive struct. [`parse`] gives every long flag an environment
//! variable (`--secret-file`: `EGGS_SECRET_FILE`) and a key in the file (`secret-file` or `secret_file`).
//! Values from the environment and the file become clap's *default values*, so clap itself applies the
//! precedence, and converts and validates them. Each value is first parsed in isolation, so that the error
//! for a bad value names its source.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::{OsStr, Resettable, StyledStr, ValueParser};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory, FromArgMatches};

/// Exit code for settings that cannot be used.
pub const EXIT_USAGE: u8 = 2;

const PREFIX: &str = "EGGS_";

/// Why the settings cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// Not a real error: `--help` or `--version` was given, and this is the text to print.
    #[error("{0}")]
    Display(Box<StyledStr>),
    /// A setting is invalid. Holds a human-readable, one-line message.
    #[error("{0}")]
    Invalid(String),
}

/// Parses the settings of this process. Prints the text and exits with status 0 if help was requested, or
/// prints an error and exits with status 2 if the settings are invalid.
pub fn parse<A: CommandFactory + FromArgMatches>() -> A {
    match try_parse(std::env::args_os(), &|name| std::env::var_os(name)) {
        Ok(settings) => settings,
        Err(ConfigError::Display(text)) => {
            use std::io::{IsTerminal, Write};
            let mut out = std::io::stdout();
            // Ignore write errors, because a reader such as `head` may have exited.
            let _ = if out.is_terminal() { write!(out, "{}", text.ansi()) } else { write!(out, "{text}") };
            std::process::exit(0)
        }
        Err(ConfigError::Invalid(line)) => {
            eprintln!("error: {line}");
            std::process::exit(EXIT_USAGE.into())
        }
    }
}

/// Parses the settings from `args` (starting with the program name) and the environment.
///
/// # Errors
/// Returns a one-line error, or the text that `--help` or `--version` asked for.
pub fn try_parse<A: CommandFactory + FromArgMatches>(
    args: impl IntoIterator<Item = impl Into<OsString>>,
    environment: &dyn Fn(&str) -> Option<OsString>,
) -> Result<A, ConfigError> {
    let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
    let mut command = A::command();
    // Argument ids and actions are final only in a built command.
    command.build();
    let mut layers: BTreeMap<String, Vec<OsString>> = BTreeMap::new();
    if let Some(path) = file_path(&command, &args, environment) {
        from_file(&command, &path, environment, &mut layers)?;
    }
    from_environment(&command, PREFIX, environment, &mut layers)?;

    let mut command = A::command();
    let settings: Vec<String> = settings(&command).map(|arg| arg.get_id().to_string()).collect();
    for id in settings {
        let values = layers.get(&id).cloned();
        command = command.mut_arg(&id, |arg| with_layer(arg.requires(Resettable::Reset), values));
    }
    let matches = command.clone().try_get_matches_from(&args).map_err(|error| from_clap(&error))?;
    check_required(A::command(), args, &matches, layers)?;
    A::from_arg_matches(&matches).map_err(|error| from_clap(&error))
}

/// Rejects a setting that is given without another setting that it requires. Clap ignores default values in
/// this check, so the values from the environment and the file are passed as arguments here.
fn check_required(
    mut command: Command,
    mut args: Vec<OsString>,
    given: &ArgMatches,
    layers: BTreeMap<String, Vec<OsString>>,
) -> Result<(), ConfigError> {
    command.build();
    args.extend(missing_arguments(&command, given, layers));
    match command.try_get_matches_from(args) {
        Err(error) if error.kind() == ErrorKind::MissingRequiredArgument => Err(from_clap(&error)),
        _ => Ok(()),
    }
}

/// Converts the settings from the environment and the file that `given` lacks into extra arguments. Used for
/// a subcommand whose environment variables begin with `prefix`.
///
/// # Errors
/// Returns a one-line error if the file or a value is invalid.
pub fn as_arguments(
    command: &Command,
    given: &ArgMatches,
    prefix: &str,
    environment: &dyn Fn(&str) -> Option<OsString>,
) -> Result<Vec<OsString>, ConfigError> {
    let mut layers = BTreeMap::new();
    let named = || environment(&format!("{prefix}CONFIG")).filter(|name| !name.is_empty()).map(PathBuf::from);
    if let Some(path) = given.try_get_one::<PathBuf>("config").ok().flatten().cloned().or_else(named) {
        from_file(command, &path, environment, &mut layers)?;
    }
    from_environment(command, prefix, environment, &mut layers)?;
    Ok(missing_arguments(command, given, layers))
}

/// Returns the values in `layers` that no flag overrides, as command-line arguments.
fn missing_arguments(
    command: &Command,
    given: &ArgMatches,
    mut layers: BTreeMap<String, Vec<OsString>>,
) -> Vec<OsString> {
    let is_given = |arg: &Arg| {
        given.value_source(arg.get_id().as_str()).is_some_and(|source| source != ValueSource::DefaultValue)
    };
    let rules_out =
        |one: &Arg, other: &Arg| one == other || command.get_arg_conflicts_with(one).contains(&other);
    let mut arguments = Vec::new();
    for arg in settings(command).filter(|arg| !arg.is_hide_set()) {
        let id = arg.get_id().as_str();
        let long = arg.get_long().unwrap_or_default();
        let mut flags = settings(command);
        let is_overridden =
            flags.any(|flag| is_given(flag) && (rules_out(flag, arg) || rules_out(arg, flag)));
        for value in layers.remove(id).filter(|_| !is_overridden).unwrap_or_default() {
            if is_switch(arg) {
                arguments.extend((value == "true").then(|| format!("--{long}").into()));
            } else {
                arguments.push(OsString::from_iter([format!("--{long}=").into(), value]));
            }
        }
    }
    arguments
}

/// Returns the arguments that are settings, meaning that they have a long name.
fn settings(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| {
        arg.get_long().is_some() && !matches!(arg.get_id().as_str(), "help" | "version") && !is_display(arg)
    })
}

fn is_display(arg: &Arg) -> bool {
    matches!(
        arg.get_action(),
        ArgAction::Help | ArgAction::HelpShort | ArgAction::HelpLong | ArgAction::Version
    )
}

fn is_switch(arg: &Arg) -> bool {
    matches!(arg.get_action(), ArgAction::SetTrue | ArgAction::SetFalse)
}

fn variable(prefix: &str, arg: &Arg) -> String {
    let name = arg.get_long().unwrap_or_default();
    format!("{prefix}{}", name.to_ascii_uppercase().replace('-', "_"))
}

/// Makes the values from the environment or the file the default of `arg`, and adds the name of its
/// environment variable to the help.
fn with_layer(arg: Arg, values: Option<Vec<OsString>>) -> Arg {
    let note = format!("[env: {}]", variable(PREFIX, &arg));
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let long = arg.get_long_help().map(|long| format!("{long} {note}"));
    let mut arg = arg.help(format!("{help} {note}"));
    if let Some(long) = long {
        arg = arg.long_help(long);
    }
    match values {
        None => arg,
        Some(values) => arg.required(false).default_values(values.into_iter().map(OsStr::from)),
    }
}

/// Returns the `--config` path from the command line, even if the other arguments are invalid, or else from
/// the environment.
fn file_path(
    command: &Command,
    args: &[OsString],
    environment: &dyn Fn(&str) -> Option<OsString>,
) -> Option<PathBuf> {
    let arg = settings(command).find(|arg| arg.get_id() == "config")?;
    let lenient = command.clone().ignore_errors(true).try_get_matches_from(args).ok();
    let given = |matches: &ArgMatches| matches.try_get_one::<PathBuf>("config").ok().flatten().cloned();
    lenient
        .as_ref()
        .and_then(given)
        .or_else(|| environment(&variable(PREFIX, arg)).filter(|value| !value.is_empty()).map(PathBuf::from))
}

fn from_environment(
    command: &Command,
    prefix: &str,
    environment: &dyn Fn(&str) -> Option<OsString>,
    layers: &mut BTreeMap<String, Vec<OsString>>,
) -> Result<(), ConfigError> {
    for arg in settings(command) {
        let name = variable(prefix, arg);
        // An empty variable counts as unset, because shells hardly distinguish the two.
        let Some(value) = environment(&name).filter(|value| !value.is_empty()) else { continue };
        let values = match (is_switch(arg), value.to_str()) {
            (true, Some(text)) => vec![switch(text).ok_or_else(|| {
                ConfigError::Invalid(format!("environment variable {name}: '{text}' is not true or false"))
            })?],
            // Split at commas only for list settings, because the value of any other setting may contain a
            // comma.
            (false, Some(text)) if matches!(arg.get_action(), ArgAction::Append) => {
                text.split(',').map(|item| OsString::from(item.trim())).collect()
            }
            _ => vec![value],
        };
        check(arg, &values, &format!("environment variable {name}"))?;
        layers.insert(arg.get_id().to_string(), values);
    }
    Ok(())
}

fn switch(text: &str) -> Option<OsString> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" | "on" => Some("true".into()),
        "0" | "false" | "no" | "off" => Some("false".into()),
        _ => None,
    }
}

fn from_file(
    command: &Command,
    path: &Path,
    environment: &dyn Fn(&str) -> Option<OsString>,
    layers: &mut BTreeMap<String, Vec<OsString>>,
) -> Result<(), ConfigError> {
    let file = path.display();
    let invalid = |what: String| ConfigError::Invalid(format!("configuration file {file}: {what}"));
    let text = std::fs::read_to_string(path).map_err(|error| invalid(error.to_string()))?;
    let table: toml::Table = toml::from_str(&text).map_err(|error| {
        let line = error.span().map_or(1, |span| 1 + text[..span.start].matches('\n').count());
        invalid(format!("line {line}: {}", one_line(error.message())))
    })?;
    for (key, value) in &table {
        let long = key.replace('_', "-");
        let arg = settings(command)
            .find(|arg| arg.get_long() == Some(&long) && arg.get_id() != "config")
            .ok_or_else(|| invalid(format!("'{key}' is not a setting (--help lists them)")))?;
        let values = file_values(arg, value).map_err(|what| invalid(format!("'{key}': {what}")))?;
        let values =
            values.into_iter().map(|value| with_home(arg, value, environment("HOME"))).collect::<Vec<_>>();
        check(arg, &values, &format!("configuration file {file}: '{key}'"))?;
        if layers.insert(arg.get_id().to_string(), values).is_some() {
            return Err(invalid(format!("'{key}' is set twice")));
        }
    }
    Ok(())
}

/// Expands `~/` in a path or a `PATH:CLASS`, since no shell processes the configuration file. If a path with
/// a literal `~` exists, it is left unchanged, because it may contain data.
fn with_home(arg: &Arg, value: OsString, home: Option<OsString>) -> OsString {
    let is_path = arg.get_value_parser().type_id() == ValueParser::path_buf().type_id();
    let has_class = arg.get_value_names().is_some_and(|names| names == ["PATH:CLASS"]);
    let may_have_class = arg.get_value_names().is_some_and(|names| names == ["PATH[:CLASS]"]);
    let whole = Path::new(&value);
    let path = match value.to_str().and_then(|text| text.rsplit_once(':')) {
        Some((path, _)) if has_class || may_have_class => Path::new(path),
        _ if is_path || may_have_class => whole,
        _ => return value,
    };
    match (whole.strip_prefix("~"), home) {
        (Ok(rest), Some(home)) if !path.exists() => Path::new(&home).join(rest).into(),
        _ => value,
    }
}

fn file_values(arg: &Arg, value: &toml::Value) -> Result<Vec<OsString>, String> {
    let list = matches!(arg.get_action(), ArgAction::Append);
    let needs_value = arg.is_required_set() || !arg.get_default_values().is_empty();
    match value {
        toml::Value::Boolean(set) if is_switch(arg) => Ok(vec![set.to_string().into()]),
        _ if is_switch(arg) => Err("true or false is expected".to_owned()),
        toml::Value::Array(items) if list && items.is_empty() && needs_value => {
            Err("the list is empty".to_owned())
        }
        toml::Value::Array(items) if list => items.iter().map(scalar).collect(),
        toml::Value::String(text) if list && arg.get_value_delimiter() == Some(',') => {
            Ok(text.split(',').map(|item| OsString::from(item.trim())).collect())
        }
        toml::Value::Array(_) => Err("one value is expected, not a list".to_owned()),
        _ => scalar(value).map(|value| vec![value]),
    }
}

fn scalar(value: &toml::Value) -> Result<OsString, String> {
    match value {
        toml::Value::String(text) => Ok(text.into()),
        toml::Value::Integer(number) => Ok(number.to_string().into()),
        toml::Value::Float(number) => Ok(number.to_string().into()),
        toml::Value::Boolean(set) => Ok(set.to_string().into()),
        _ => Err("a string, a number, true or false is expected".to_owned()),
    }
}

/// Parses `values` in isolation, so that the error for a bad value names its source.
fn check(arg: &Arg, values: &[OsString], source: &str) -> Result<(), ConfigError> {
    if is_switch(arg) {
        return Ok(());
    }
    let lonely = Arg::new("value")
        .long("value")
        .value_parser(arg.get_value_parser().clone())
        .action(ArgAction::Append)
        .allow_hyphen_values(true);
    let args = values.iter().map(|value| {
        let mut arg = OsString::from("--value=");
        arg.push(value);
        arg
    });
    let command = Command::new("check").no_binary_name(true).disable_help_flag(true).arg(lonely);
    let error = match command.try_get_matches_from(args) {
        Ok(_) => return Ok(()),
        Err(error) => error,
    };
    let line = match from_clap(&error) {
        ConfigError::Invalid(line) => line,
        ConfigError::Display(_) => String::new(),
    };
    Err(ConfigError::Invalid(format!("{source}: {}", line.replace(" for '--value <value>'", ""))))
}

/// Formats a clap error as one line, keeping the first paragraph and the tip but not the usage.
fn from_clap(error: &clap::Error) -> ConfigError {
    let text = error.render();
    if !error.use_stderr() {
        return ConfigError::Display(Box::new(text));
    }
    let text = text.to_string();
    let mut paragraphs = text.split("\n\n");
    let mut line = one_line(paragraphs.next().unwrap_or_default());
    for tip in paragraphs.map(one_line).filter(|paragraph| paragraph.starts_with("tip:")) {
        line = format!("{line}; {tip}");
    }
    ConfigError::Invalid(line.strip_prefix("error: ").unwrap_or(&line).to_owned())
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
