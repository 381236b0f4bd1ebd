//! Runs programs to completion, in particular `eggsctl`.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::io::{Read, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::other_user::become_user;
use crate::{Home, OtherUser, binary};

/// A timeout that no single step of a test reaches on any machine.
pub const TOO_LONG: Duration = Duration::from_secs(120);
/// The environment variable that caps the capacity block services report at 8 GiB, so that cluster health
/// does not depend on how full the machine's disk is.
pub const DISK_BYTES: (&str, &str) = ("EGGS_TEST_DISK_BYTES", "8589934592");
/// The environment variable that makes a new cluster keep deleted files for less than an hour.
pub(crate) const GRACE_SECONDS: &str = "EGGS_TEST_GRACE_SECONDS";
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Bounds of the pause between two polls in [`until`].
const PAUSE_MIN: Duration = Duration::from_millis(20);
pub(crate) const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Maximum pause between polls after a long wait.
const LATE_PAUSE_MAX: Duration = Duration::from_millis(600);

/// Why programs are started, which decides their environment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The environment that [`program`] sets up.
    Test,
    /// The environment that [`measured_program`] sets up.
    Benchmark,
}

impl Purpose {
    /// The program `name` in `folder`, or the one under test.
    pub(crate) fn program(self, folder: Option<&Path>, name: &str) -> Command {
        match self {
            Purpose::Test => program_in(folder, name),
            Purpose::Benchmark => measured_program(&program_path(folder, name)),
        }
    }
}

fn program_path(folder: Option<&Path>, name: &str) -> PathBuf {
    folder.map_or_else(|| binary(name), |folder| folder.join(name))
}

/// A program as a user runs it, for benchmarks: with the user's settings, and without test hooks.
pub fn measured_program(path: &Path) -> Command {
    let mut command = Command::new(path);
    command.env_remove("EGGS_SHUCKLE").env_remove(DISK_BYTES.0).env_remove(GRACE_SECONDS);
    command
}

/// A program with the [`Home`] of the calling test, and without the settings of the user who runs it.
pub fn program(name: &str) -> Command {
    program_in(None, name)
}

/// Like [`program`], but takes the program from `folder` if one is given.
pub(crate) fn program_in(folder: Option<&Path>, name: &str) -> Command {
    let mut command = Command::new(program_path(folder, name));
    for (name, _) in std::env::vars_os() {
        if ["EGGS", "AWS_", "AZURE_", "GCP_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(name);
        }
    }
    command.env_remove("NOTIFY_SOCKET").env("TZ", "UTC");
    command.env(DISK_BYTES.0, DISK_BYTES.1);
    Home::current().give_to(&mut command);
    command
}

/// How a program ended.
#[derive(Debug, Clone)]
pub struct Outcome {
    pub command: String,
    /// The exit code, or `None` if a signal killed the program.
    pub code: Option<i32>,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

/// Runs a program to completion with `input` as its standard input.
///
/// # Panics
/// If it cannot be run, or takes longer than `limit`.
pub fn run(command: &mut Command, input: &[u8], limit: Duration) -> Outcome {
    let shown = format!("{command:?}");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap_or_else(|error| panic!("{shown}: {error}"));
    let mut stdin = child.stdin.take().expect("stdin");
    let input = input.to_owned();
    let writer = std::thread::spawn(move || drop(stdin.write_all(&input)));
    let stdout = reader(child.stdout.take().expect("stdout"));
    let stderr = reader(child.stderr.take().expect("stderr"));
    let deadline = Instant::now() + limit;
    let status = loop {
        if let Some(status) = child.try_wait().expect("wait for a child") {
            break status;
        }
        if Instant::now() > deadline {
            let _ = child.kill();
            let _ = child.wait();
            panic!("{shown}: not done after {limit:?}");
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    writer.join().expect("writer");
    Outcome {
        command: shown,
        code: status.code(),
        stdout: stdout.join().expect("reader"),
        stderr: String::from_utf8_lossy(&stderr.join().expect("reader")).into_owned(),
    }
}

fn reader(mut stream: impl Read + Send + 'static) -> std::thread::JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = stream.read_to_end(&mut bytes);
        bytes
    })
}

impl Outcome {
    /// Asserts the exit code.
    ///
    /// # Panics
    /// If the exit code differs.
    #[must_use]
    pub fn code(self, code: i32) -> Outcome {
        assert_eq!(
            self.code,
            Some(code),
            "{}\nstdout: {}\nstderr: {}",
            self.command,
            self.text(),
            self.stderr
        );
        self
    }

    /// Returns the lines on standard error, except progress reports and notices that the cluster has not
    /// responded yet, which can happen while it is busy, starting or electing. The warning about
    /// [`DISK_BYTES`] is also omitted, since [`program`] causes it.
    pub fn complaints(&self) -> Vec<&str> {
        self.stderr
            .lines()
            .filter(|line| !line.contains("no cluster answers at") && !line.ends_with(" so far"))
            .filter(|line| !line.contains("is slow or still starting"))
            .filter(|line| !line.ends_with("the grant remains if you stop this command"))
            .filter(|line| !line.contains(DISK_BYTES.0))
            .collect()
    }

    /// Asserts exit code 0 and nothing on standard error.
    ///
    /// # Panics
    /// If the assertion fails.
    pub fn ok(self) -> Outcome {
        let this = self.code(0);
        assert_eq!(this.complaints(), [""; 0], "{}", this.command);
        this
    }

    /// Asserts exit code 1 and exactly one line on standard error, containing all of `words`.
    ///
    /// # Panics
    /// If the assertion fails.
    pub fn refused(self, words: &[&str]) -> Outcome {
        let this = self.code(1);
        this.says(words);
        this
    }

    /// Asserts that standard error has exactly one line, containing all of `words`.
    ///
    /// # Panics
    /// If the assertion fails.
    pub fn says(&self, words: &[&str]) {
        assert_eq!(self.complaints().len(), 1, "{}: {}", self.command, self.stderr);
        for word in words {
            assert!(self.stderr.contains(word), "{}: no '{word}' in: {}", self.command, self.stderr);
        }
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Parses standard output as JSON.
    ///
    /// # Panics
    /// If the output is not JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.stdout)
            .unwrap_or_else(|error| panic!("{}: {error} in: {}", self.command, self.text()))
    }
}

/// `eggsctl` and the cluster it talks to.
#[derive(Debug, Clone)]
pub struct Ctl {
    address: String,
    /// The test's home directory, which applies even if another thread runs the command.
    home: Home,
    folder: PathBuf,
    secret: Option<PathBuf>,
    login: Option<PathBuf>,
    /// The folder with the `eggsctl` of an earlier version.
    programs: Option<PathBuf>,
    /// The home directory of another user to run as.
    user: Option<PathBuf>,
    variables: Vec<(&'static str, String)>,
}

impl Ctl {
    pub fn new(address: impl Display) -> Ctl {
        Ctl {
            address: address.to_string(),
            home: Home::current(),
            folder: Home::current().path().to_owned(),
            secret: None,
            login: None,
            programs: None,
            user: None,
            variables: Vec::new(),
        }
    }

    /// Returns a copy that uses the cluster secret in `file`.
    #[must_use]
    pub fn with_secret(&self, file: impl Into<PathBuf>) -> Ctl {
        Ctl { secret: Some(file.into()), ..self.clone() }
    }

    /// Returns a copy that uses the login in `file`.
    #[must_use]
    pub fn with_login(&self, file: impl Into<PathBuf>) -> Ctl {
        Ctl { login: Some(file.into()), ..self.clone() }
    }

    /// Returns a copy that runs as another user, who has neither a secret nor a login.
    #[must_use]
    pub fn run_by(&self, user: &OtherUser) -> Ctl {
        let home = user.home().to_owned();
        Ctl { programs: Some(home.clone()), user: Some(home), ..Ctl::new(&self.address) }
    }

    /// Returns a copy that uses the `eggsctl` in `folder`.
    #[must_use]
    pub fn with_programs(&self, folder: impl Into<PathBuf>) -> Ctl {
        Ctl { programs: Some(folder.into()), ..self.clone() }
    }

    /// Returns a copy with additional environment variables.
    #[must_use]
    pub fn with_variables(&self, more: &[(&'static str, String)]) -> Ctl {
        Ctl { variables: [&self.variables, more].concat(), ..self.clone() }
    }

    /// Returns a copy with another working directory.
    #[must_use]
    pub fn in_folder(&self, folder: impl Into<PathBuf>) -> Ctl {
        Ctl { folder: folder.into(), ..self.clone() }
    }

    pub fn run(&self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Outcome {
        self.run_with(arguments, b"")
    }

    /// Runs `eggsctl` with `input` as its standard input.
    pub fn run_with(&self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>, input: &[u8]) -> Outcome {
        run(&mut self.command(arguments), input, TOO_LONG)
    }

    /// Builds the `eggsctl` command without running it.
    pub fn command(&self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
        let mut command = program_in(self.programs.as_deref(), "eggsctl");
        self.home.give_to(&mut command);
        command.current_dir(&self.folder).env("EGGS_SHUCKLE", &self.address).args(arguments);
        command.envs(self.variables.iter().cloned());
        if let Some(secret) = &self.secret {
            command.env("EGGS_SECRET_FILE", secret);
        }
        if let Some(login) = &self.login {
            command.env("EGGS_LOGIN_FILE", login);
        }
        if let Some(home) = &self.user {
            become_user(&mut command, home);
        }
        command
    }

    /// Runs `eggsctl` at a terminal that is `columns` wide, or of unknown width for 0, and types `typed`. The
    /// outcome's standard output is everything that the terminal shows.
    pub fn at_terminal(&self, words: &str, columns: u16, typed: &str) -> Outcome {
        let eggsctl = self.command(words.split(' '));
        let line = std::iter::once(eggsctl.get_program()).chain(eggsctl.get_args());
        let line: Vec<String> = line.map(|word| format!("'{}'", word.display())).collect();
        let mut script = Command::new("script");
        script.args(["-qec", &format!("stty cols {columns}; {}", line.join(" ")), "/dev/null"]);
        script.envs(eggsctl.get_envs().filter_map(|(name, value)| Some((name, value?))));
        script.current_dir(&self.folder).env("NO_COLOR", "1").env("TERM", "dumb").env_remove("COLUMNS");
        run(&mut script, typed.as_bytes(), TOO_LONG)
    }

    /// Adds a user of the cluster. Returns the login, which is one word.
    ///
    /// # Panics
    /// When it is refused, or prints something else.
    pub fn add_user(&self, name: &str, role: &str) -> String {
        let outcome = self.run(["user", "add", name, "--role", role]).code(0);
        let text = outcome.text();
        let login = text.strip_suffix('\n').unwrap_or(&text);
        let is_login = login.starts_with("eggs-login-") && !login.contains(char::is_whitespace);
        assert!(is_login, "{}: {text}", outcome.command);
        login.to_owned()
    }

    /// Runs `eggsctl` with space-separated arguments and asserts exit code 0.
    pub fn ok(&self, words: &str) -> Outcome {
        self.run(words.split_whitespace()).ok()
    }

    /// Runs `eggsctl` with space-separated arguments and asserts exit code 1.
    pub fn refused(&self, words: &str, reasons: &[&str]) -> Outcome {
        self.run(words.split_whitespace()).refused(reasons)
    }

    /// Runs `eggsctl` with additional operands that may contain arbitrary bytes.
    pub fn with(&self, words: &str, operands: &[&OsStr]) -> Outcome {
        let words = words.split_whitespace().map(OsString::from);
        self.run(words.chain(operands.iter().map(OsString::from)))
    }

    /// The names in a directory.
    pub fn names(&self, directory: &str) -> Vec<String> {
        self.run(["ls", directory]).ok().text().lines().map(str::to_owned).collect()
    }

    /// Runs fsck and returns its report.
    ///
    /// # Panics
    /// If fsck finds a problem.
    pub fn assert_clean(&self) -> serde_json::Value {
        let report = self.ok("fsck --json").json();
        assert_eq!(report["clean"], true, "{report}");
        assert_eq!(report["shards_checked"], 256, "{report}");
        report
    }
}

/// Polls `look` until it returns a value.
///
/// # Panics
/// If it returns none within `limit`.
pub fn until<T>(what: &str, limit: Duration, mut look: impl FnMut() -> Option<T>) -> T {
    let first = Instant::now();
    let deadline = first + limit;
    loop {
        let began = Instant::now();
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < deadline, "{what}: not within {limit:?}");
        // Back off, because many polls run a program, and a waiting test must leave the CPUs to other tests.
        let pause_max = (first.elapsed() / 8).clamp(PAUSE_MAX, LATE_PAUSE_MAX);
        std::thread::sleep((10 * began.elapsed()).clamp(PAUSE_MIN, pause_max));
    }
}
